//! Hides values that look like secrets in the lines of a text file. It prefers hiding too much to hiding too little.
//!
//! A value is hidden if its setting's name contains a keyword, if it is a password in a command or URL, or if it looks
//! like a random token. A hidden value may continue on the following lines (see [`Continuation`]).
//!
//! Each line is scanned a fixed number of times, so time and memory are linear in the input, which the callers limit.

pub(super) const HIDDEN: &str = "[hidden]";
/// Printed on standard error after output in which something was hidden.
pub(super) const NOTE: &str =
    "note: values that look like secrets are hidden; add --show-secrets to see them";
/// Substrings that mark a setting's name as secret, in lower case.
const KEYWORDS: [&str; 18] = [
    "pass",
    "pwd",
    "pw",
    "secret",
    "token",
    "key",
    "credential",
    "auth",
    "bearer",
    "psk",
    "private",
    "salt",
    "cookie",
    "community",
    "webhook",
    "dsn",
    "identified",
    "last-applied",
];
/// Substrings of the names of files whose whole content is secret, in lower case.
const SECRET_FILES: [&str; 13] = [
    "userlist",
    "passwd.client",
    "shadow",
    "secret",
    "password",
    "pgpass",
    "htpasswd",
    "netrc",
    "token",
    "credential",
    ".key",
    "_key",
    "_passwd",
];
/// The line that identifies a Kubernetes Secret, in YAML and in JSON.
const SECRET_KINDS: [&str; 2] = ["kind: Secret", "\"kind\": \"Secret\","];
/// The lines of a Kubernetes Secret that start a mapping whose names are shown.
const SECRET_MAPPINGS: [&str; 3] = ["data:", "stringData:", "metadata:"];
/// The beginnings of password hashes in files such as `shadow` and `htpasswd`, which may have any name.
const HASH_PREFIXES: [&str; 10] = [
    "$1$", "$2a$", "$2b$", "$2y$", "$5$", "$6$", "$y$", "$apr1$", "{SHA", "{SSHA",
];
/// Values that are shown although their setting's name contains a keyword.
const SWITCHES: [&str; 7] = ["yes", "no", "true", "false", "on", "off", "prohibit-password"];
/// Minimum lengths from which a word with digits counts as a token: `MIXED_TOKEN_MIN` if it mixes upper and lower case,
/// otherwise `PLAIN_TOKEN_MIN`.
const MIXED_TOKEN_MIN: usize = 16;
const PLAIN_TOKEN_MIN: usize = 24;

/// Describes which of the following lines still belong to a hidden value.
#[derive(Clone, Copy)]
enum Continuation<'t> {
    None,
    /// All following lines that are indented more than `indent`, or are list items at that indent. If
    /// `includes_next_line` is set, the next line is included whatever its indent.
    Block {
        indent: usize,
        includes_next_line: bool,
    },
    /// All lines up to the one that contains this text.
    Until(&'t str),
}

impl Continuation<'_> {
    /// Returns whether a line continues a hidden value from earlier lines, and the continuation for the next line.
    /// `text` is the trimmed line, and `started` is the continuation that the line would start by itself.
    fn advance(self, text: &str, indent: usize, started: Self) -> (bool, Self) {
        match self {
            Self::Until(end) if !text.contains(end) => (true, self),
            Self::Until(_) => (true, Self::None),
            Self::Block {
                indent: block_indent,
                includes_next_line,
            } if includes_next_line
                || indent > block_indent
                || (indent == block_indent && text.starts_with("- ")) =>
            {
                let next = match started {
                    Self::Until(_) => started,
                    Self::Block {
                        includes_next_line, ..
                    } => Self::Block {
                        indent: block_indent,
                        includes_next_line,
                    },
                    Self::None => Self::Block {
                        indent: block_indent,
                        includes_next_line: text.ends_with('\\'),
                    },
                };
                (true, next)
            }
            _ => (false, started),
        }
    }
}

/// Returns each of `lines` with its secrets hidden and without trailing whitespace. `name` is the file's name without
/// its directory.
pub(super) fn hide<'t>(name: &str, lines: &[&'t str]) -> Vec<String> {
    let name = name.to_ascii_lowercase();
    // A secret file is hidden completely. In `.env` files and Kubernetes Secrets, the names stay visible and all values
    // are hidden.
    let is_secret_file = SECRET_FILES.iter().any(|part| name.contains(part));
    let hides_all_values =
        name.contains(".env") || lines.iter().any(|line| SECRET_KINDS.contains(&line.trim()));
    let mut continuation = Continuation::None;
    let hide_in_line = |line: &&'t str| {
        let (text, indent) = (line.trim(), line.len() - line.trim_start().len());
        if text.is_empty() {
            return String::new();
        }
        let (pam_rule, rest) = line.trim_end().split_at(pam_rule_len(line));
        let (shown, started) = if hides_all_values && SECRET_MAPPINGS.contains(&text) {
            (rest.to_owned(), Continuation::None)
        } else {
            hide_setting_value(rest, hides_all_values)
        };
        let shown = hide_account_password(&hide_password_arguments(&shown));
        let shown = format!("{pam_rule}{shown}");
        let (is_continued, next) = continuation.advance(text, indent, started);
        continuation = next;
        // `authorized_keys` matches `_key`, but holds only public keys.
        if is_continued || (is_secret_file && name != "authorized_keys") {
            format!("{}{HIDDEN}", &line[..indent])
        } else {
            hide_tokens(&hide_url_credentials(&shown))
        }
    };
    lines.iter().map(hide_in_line).collect()
}

/// Hides the value that follows the first word with a keyword, or any value if `hides_all_values` is set. Returns the
/// resulting line, and which of the following lines continue the value.
fn hide_setting_value(line: &str, hides_all_values: bool) -> (String, Continuation<'_>) {
    if line.contains("-----BEGIN") && line.contains("PRIVATE") && !line.contains("-----END") {
        return (HIDDEN.into(), Continuation::Until("-----END"));
    }
    let (lower, indent) = (line.to_ascii_lowercase(), line.len() - line.trim_start().len());
    let first_separator = line.find(['=', ':']);
    let keyword_start = if hides_all_values {
        Some(first_separator.unwrap_or(indent))
    } else {
        KEYWORDS.iter().filter_map(|keyword| lower.find(keyword)).min()
    };
    let Some(keyword_start) = keyword_start else {
        return (line.into(), Continuation::None);
    };

    // Split the line into the word with the keyword, an optional closing quote and separator, and the value.
    let is_in_name = |c: char| c.is_ascii_alphanumeric() || "_-.".contains(c);
    let word_end = line[keyword_start..]
        .find(|c| !is_in_name(c))
        .map_or(line.len(), |len| keyword_start + len);
    let after_word = line[word_end..]
        .strip_prefix(['"', '\''])
        .unwrap_or(&line[word_end..])
        .trim_start();
    let value = after_word.trim_start_matches(['=', ':', '>']).trim_start();
    let is_switch = SWITCHES
        .iter()
        .any(|word| value.trim_end_matches([';', ',']).eq_ignore_ascii_case(word));
    // The word is a setting's name if a separator follows it, or if whitespace follows it and no separator precedes it.
    // Otherwise the keyword is part of a value, which may be the secret itself.
    let is_followed_by_separator = value.len() < after_word.len();
    let is_followed_by_space = line[word_end..].starts_with([' ', '\t']);
    let is_name = is_followed_by_separator
        || (is_followed_by_space && first_separator.is_none_or(|first| first >= word_end));
    if is_name && is_switch {
        return (line.into(), Continuation::None);
    }

    // Hide the setting's value, or the whole value or word that contains the keyword.
    let visible_len = if is_name {
        line.len() - value.len()
    } else if let Some(separator) = first_separator.filter(|first| *first < keyword_start) {
        line.len() - line[separator + 1..].trim_start().len()
    } else {
        line[..keyword_start]
            .trim_end_matches(|c: char| !c.is_whitespace())
            .len()
    };
    let quote = ["\"\"\"", "'''", "\"", "'"]
        .into_iter()
        .find(|quote| value.starts_with(quote));
    // An unclosed quote or a here-document continues until its terminator. Any other value may continue as an indented
    // block. In XML, the value of a `<name>` element is usually on the next line.
    let continuation = match quote {
        Some(quote) if is_name && !value[quote.len()..].contains(quote) => Continuation::Until(quote),
        _ if value.starts_with("<<") => {
            Continuation::Until(value.trim_matches(|c: char| !c.is_alphanumeric()))
        }
        _ => Continuation::Block {
            indent,
            includes_next_line: value.is_empty()
                || value.ends_with(['\\', '[', '{', '('])
                || value.ends_with("</name>"),
        },
    };
    let hidden = if visible_len < line.len() { HIDDEN } else { "" };
    (format!("{}{hidden}", &line[..visible_len]), continuation)
}

/// Returns the length of the line up to the end of its module name if it is a PAM rule, and otherwise 0. That part is
/// left visible, because the rule types `auth` and `password` would be mistaken for the names of secrets.
fn pam_rule_len(line: &str) -> usize {
    let mut words = line.split_whitespace();
    let rule_type = words.next().unwrap_or_default();
    let control = words.next().unwrap_or_default();
    let is_rule = matches!(rule_type, "auth" | "-auth" | "password" | "-password")
        && (control.starts_with('[')
            || ["required", "requisite", "sufficient", "optional"].contains(&control));
    if is_rule
        && let Some(module_start) = line.find("pam_")
        && let Some(name_len) = line[module_start..].find(".so")
    {
        module_start + name_len + ".so".len()
    } else {
        0
    }
}

/// Hides the password, and everything after it, in commands such as `mysql -pPASSWORD` or `curl -u USER:PASSWORD`.
fn hide_password_arguments(line: &str) -> String {
    let after = |option: &str| line.find(option).map(|at| at + option.len());
    let is_mysql = line.contains("mysql") || line.contains("mariadb");
    let mysql_password_start = if is_mysql { after(" -p") } else { None };
    let user_password_starts = [" -u", " --user"]
        .into_iter()
        .filter_map(after)
        .filter_map(|start| {
            let (name, _) = line[start..].split_once(':')?;
            (name.split_whitespace().count() <= 1).then_some(start + name.len() + 1)
        });
    match user_password_starts.chain(mysql_password_start).min() {
        Some(visible_len) if visible_len < line.len() => format!("{}{HIDDEN}", &line[..visible_len]),
        _ => line.into(),
    }
}

/// Hides the password, and everything after it, in `USER:HASH`, in a Redis ACL rule such as `user app on >PASSWORD`,
/// and in a connection string such as `USER:PASSWORD@tcp(HOST)`.
fn hide_account_password(line: &str) -> String {
    if line.trim_start().starts_with("user ")
        && let Some((rule, _)) = line.split_once(" >")
    {
        return format!("{rule} >{HIDDEN}");
    }
    let Some((user, rest)) = line.split_once(':') else {
        return line.into();
    };
    // The hash of a locked account starts with `!`.
    let hash = rest.trim_start_matches('!');
    if HASH_PREFIXES.iter().any(|prefix| hash.starts_with(prefix)) || rest.contains("@tcp(") {
        format!("{user}:{HIDDEN}")
    } else {
        line.into()
    }
}

/// Hides everything between the first `://` and the last `@` after it. The widest match is needed because a password
/// may itself contain `://` or `@`.
fn hide_url_credentials(line: &str) -> String {
    let Some((scheme, rest)) = line.split_once("://") else {
        return line.into();
    };
    match rest.rsplit_once('@') {
        Some((_, host)) => format!("{scheme}://{HIDDEN}@{host}"),
        // The `@` may be in the part that is already hidden.
        None if rest.ends_with(HIDDEN) => format!("{scheme}://{HIDDEN}"),
        None => line.into(),
    }
}

/// Hides words that look like keys, tokens or hashes.
fn hide_tokens(line: &str) -> String {
    let is_in_token = |c: char| c.is_ascii_alphanumeric() || "+/_-$".contains(c);
    let mut shown = String::new();
    for piece in line.split_inclusive(|c| !is_in_token(c)) {
        let word = piece.trim_end_matches(|c| !is_in_token(c));
        let has = |class: fn(&u8) -> bool| word.as_bytes().iter().any(class);
        let is_mixed =
            word.len() >= MIXED_TOKEN_MIN && has(u8::is_ascii_lowercase) && has(u8::is_ascii_uppercase);
        let mut parts = word.split(|c: char| !c.is_ascii_alphanumeric());
        let is_token =
            has(u8::is_ascii_digit) && (is_mixed || parts.any(|part| part.len() >= PLAIN_TOKEN_MIN));
        shown += if is_token { HIDDEN } else { word };
        shown += &piece[word.len()..];
    }
    shown
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hidden(name: &str, text: &str) -> String {
        hide(name, &text.lines().collect::<Vec<_>>()).join("\n")
    }

    #[test]
    fn secrets_are_hidden_in_common_formats() {
        for text in [
            "password = hunter2",
            "requirepass hunter2",
            "DB_PASSWORD=\"é hunter2\"",
            r#"{"user": "a", "apiKey": "hunter2"}"#,
            "define('DB_PASSWORD', 'hunter2');",
            "<password>hunter2</password>",
            r#"<add name="password" value="hunter2"/>"#,
            "url = postgres://app:hunter2@db/shop",
            "url = postgres://app:hunter2pass:x@db/shop",
            "conninfo = 'host=db password=hunter2'",
            "Authorization: Basic hunter2",
            "value = hunter2pass",
            "hunter2pass",
            "token: |\n  one\n\n  hunter2",
            "secrets:\n- one\n- hunter2",
            "- name: DB_PASSWORD\n  value: hunter2",
            "secret = \"\"\"\none\nhunter2\n\"\"\"",
            "secret = one\\\ntwo\\\nhunter2",
            "secret = <<EOT\none\nhunter2\nEOT",
            "-----BEGIN RSA PRIVATE KEY-----\none\nhunter2\n-----END RSA PRIVATE KEY-----",
            "id = Ab3hunter2Xk9Lm4Qp",
            "data:\n  db: hunter2\nkind: Secret",
            "{\n  \"data\": {\n    \"db\": \"hunter2\"\n  },\n  \"kind\": \"Secret\",",
            "kubectl.kubernetes.io/last-applied-configuration: |\n  {\"a\":\"hunter2\"}",
            "CREATE USER a IDENTIFIED BY 'hunter2';",
            "[client]\r\npassword=hunter2\r\n",
            "export API_TOKEN='one\nhunter2'",
            "db:\n  password: >-\n    one\n    hunter2",
            "{\n  \"password\":\n  \"hunter2\"\n}",
            "db = { user = \"a\", password = \"hunter2\" }",
            "<password>\n  hunter2\n</password>",
            "<name>db.password</name>\n<value>hunter2</value>",
            "cache = redis://:hunter2@cache:6379/0",
            "Server=db;User Id=app;Password=hunter2;",
            "url = jdbc:mysql://db/shop?user=app&password=hunter2",
            "url = app:hunter2@tcp(db:3306)/shop",
            "user app on >hunter2 ~* +@all",
            "ann:$apr1$a.b$hunter2.",
            "ann:{SHA}hunter2=",
            "root:!$6$a.b$hunter2.:19000:0:99999:7:::",
            "kind: Secret\nstringData:\n  app.conf: |\n    data:\n    hunter2: a",
        ] {
            let shown = hidden("app.conf", text);
            assert!(!shown.contains("hunter2") && shown.contains(HIDDEN), "{shown}");
        }
        for name in [
            "shadow",
            ".pgpass",
            ".htpasswd",
            "tls.key",
            "redis.password",
            ".env",
        ] {
            assert!(!hidden(name, "a:hunter2").contains("hunter2"), "{name}");
        }
    }

    #[test]
    fn other_settings_stay_readable() {
        let text = "PasswordAuthentication no\nlisten 443 ssl;\nlib = /usr/lib/x86_64-linux-gnu\nurl = https://a.example/é";
        assert_eq!(hidden("app.conf", text), text);
        assert_eq!(
            hidden("app.yaml", "db:\n  password: a\n  port: 5432"),
            "db:\n  password: [hidden]\n  port: 5432"
        );
        assert_eq!(
            hidden("db.yaml", "data:\n  url: YQ==\nkind: Secret"),
            "data:\n  url: [hidden]\nkind: [hidden]"
        );
    }

    #[test]
    fn long_repetitive_input_keeps_its_lines() {
        for piece in ["a", "é", "pw", ":", "://", "@", " -u", "\"", "key=\\\n"] {
            let text = format!("a {}", piece.repeat(100_000 / piece.len()));
            let lines: Vec<&str> = text.lines().collect();
            assert_eq!(hide("app.conf", &lines).len(), lines.len());
        }
    }
}
