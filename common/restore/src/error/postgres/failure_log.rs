//! The line of a server's log that says why it ended, in a form that may leave its host.

/// How a server says what ends it.
const FINAL: [&str; 2] = ["FATAL: ", "PANIC: "];
/// Longest of such lines that is told; those of servers are shorter.
const WORDS_MAX: usize = 200;

/// With what a server ended, as far as it holds nothing of its own: what stands in quotes may be a path, a name or a value.
pub(super) fn last_words(log: &str) -> Option<String> {
    let last = log.lines().rev().find_map(|line| {
        let at = FINAL.iter().find_map(|word| line.find(word))?;
        line.get(at..)
    })?;
    // Other languages have other quotes.
    if !last.bytes().all(|byte| matches!(byte, b' '..=b'~')) {
        return None;
    }
    let words = match (last.find('"'), last.rfind('"')) {
        (Some(first), Some(end)) if first < end => format!("{}…{}", &last[..first], &last[end + 1..]),
        (Some(first), _) => format!("{}…", &last[..first]),
        _ => last.to_owned(),
    };
    (words.len() <= WORDS_MAX).then_some(words)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_servers_last_words_are_told_without_what_is_its_own() {
        let told = |line: &str| {
            let said = format!(
                "LOG:  starting\n2026-12-17 22:00 UTC [7] {line}\nLOG:  database system is shut down\n"
            );
            last_words(&said)
        };
        for (line, words) in [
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
            assert_eq!(told(line).as_deref(), Some(words));
        }
        for line in [
            "FATAL:  Datei »geheim« fehlt",
            "FATAL: \u{1b}[2J",
            "HINT:  \"x\"",
            &format!("FATAL: {}", "x".repeat(300)),
        ] {
            assert_eq!(told(line), None, "{line}");
        }
    }
}
