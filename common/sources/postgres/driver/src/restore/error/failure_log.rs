//! Extracts the reason why a server exited from its log, redacted so that it may leave the host.

/// The severities of the messages with which a server exits.
const FATAL_SEVERITIES: [&str; 2] = ["FATAL: ", "PANIC: "];
/// Maximum length of a reported message. Genuine server messages are shorter.
const MESSAGE_LEN_MAX: usize = 200;

/// Returns the last fatal message in a log. Quoted text is removed, because it may be a path, a name or a value.
pub fn redacted_fatal_message(log: &str) -> Option<String> {
    let message = log.lines().rev().find_map(|line| {
        let at = FATAL_SEVERITIES.iter().find_map(|severity| line.find(severity))?;
        line.get(at..)
    })?;
    // Reject non-ASCII text: a translated message uses other quotation marks, so its quoted text would not be removed.
    if !message.bytes().all(|byte| matches!(byte, b' '..=b'~')) {
        return None;
    }
    let redacted = match (message.find('"'), message.rfind('"')) {
        (Some(first_quote), Some(last_quote)) if first_quote < last_quote => {
            format!("{}…{}", &message[..first_quote], &message[last_quote + 1..])
        }
        (Some(first_quote), _) => format!("{}…", &message[..first_quote]),
        _ => message.to_owned(),
    };
    (redacted.len() <= MESSAGE_LEN_MAX).then_some(redacted)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fatal_message_is_reported_without_quoted_text() {
        let extract = |line: &str| {
            let log = format!(
                "LOG:  starting\n2026-12-17 22:00 UTC [7] {line}\nLOG:  database system is shut down\n"
            );
            redacted_fatal_message(&log)
        };
        for (line, expected) in [
            (
                "FATAL:  could not access file \"a\": No such file",
                "FATAL:  could not access file …: No such file",
            ),
            (
                "FATAL:  invalid value for parameter \"x\": \"a\"b\"",
                "FATAL:  invalid value for parameter …",
            ),
            ("FATAL:  odd \"secret", "FATAL:  odd …"),
            (
                "PANIC:  could not locate a valid checkpoint record",
                "PANIC:  could not locate a valid checkpoint record",
            ),
        ] {
            assert_eq!(extract(line).as_deref(), Some(expected));
        }
        for line in [
            "FATAL:  Datei »geheim« fehlt",
            "FATAL: \u{1b}[2J",
            "HINT:  \"x\"",
            &format!("FATAL: {}", "x".repeat(300)),
        ] {
            assert_eq!(extract(line), None, "{line}");
        }
    }
}
