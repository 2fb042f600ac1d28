//! Reads a directive from a Redis configuration file and the files that it includes.

use crate::detect::RedisServer;
use holdfast_engine::{
    detect,
    setup::protect::{account::run_as, host::real_path, server_file::FILE_MAX},
};
use holdfast_net::durable;
use std::path::Path;
use zeroize::Zeroizing;

/// Maximum number of files that are read.
const FILES_MAX: usize = 16;

/// The last value of a directive. Files are read as the server's account, so that a server cannot obtain the password
/// of another one by naming its file.
pub(super) fn directive(server: &RedisServer, file: &Path, name: &str) -> Option<Zeroizing<String>> {
    let mut budget = FILES_MAX;
    run_as(&server.owner, || Ok(search(file, name, &mut budget))).ok()?
}

/// Whether another configuration file may include `file`. A wildcard is assumed to match its whole directory.
pub(super) fn is_included(file: &Path) -> bool {
    let real = real_path(file);
    let may_match = |pattern: &str| {
        let path = Path::new(pattern);
        if pattern.contains(['*', '?', '[']) {
            path.parent().map(real_path).as_deref() == real.parent()
        } else {
            real_path(path) == real || (path.is_relative() && path.file_name() == real.file_name())
        }
    };
    crate::detect::config_files(file.parent())
        .filter(|other| real_path(other) != real)
        .any(|other| {
            let text = Zeroizing::new(detect::small_text(&other));
            text.lines()
                .filter_map(|line| line.trim().split_once([' ', '\t']))
                .any(|(key, value)| {
                    key.eq_ignore_ascii_case("include")
                        && unquoted(value.trim()).is_some_and(|pattern| may_match(&pattern))
                })
        })
}

/// Whether a file includes another that defines a user or loads a module. `CONFIG REWRITE` would repeat that directive,
/// and the server would then refuse to start. A wildcard is assumed to match its whole directory.
pub(super) fn breaks_on_rewrite(file: &Path) -> bool {
    let text = Zeroizing::new(detect::small_text(file));
    let patterns = text
        .lines()
        .filter_map(|line| unquoted(argument(line, "include")?));
    let files = patterns.flat_map(|pattern| {
        let path = file.with_file_name("").join(pattern.as_str());
        let dir = path.parent().filter(|_| pattern.contains(['*', '?', '[']));
        let entries = dir
            .and_then(|dir| dir.read_dir().ok())
            .into_iter()
            .flatten()
            .flatten();
        entries.map(|entry| entry.path()).chain([path])
    });
    files
        .filter(|included| included != file)
        .take(FILES_MAX)
        .any(|included| {
            ["user", "loadmodule"]
                .iter()
                .any(|name| search(&included, name, &mut { FILES_MAX }).is_some())
        })
}

fn search(file: &Path, name: &str, budget: &mut usize) -> Option<Zeroizing<String>> {
    *budget = budget
        .checked_sub(1)
        .filter(|_| file.is_absolute() && file.is_file())?;
    let content = Zeroizing::new(durable::read(file, FILE_MAX).ok()?);
    let mut found = None;
    for line in String::from_utf8_lossy(&content).lines() {
        if let Some(value) = argument(line, name) {
            found = unquoted(value);
        } else if let Some(value) = argument(line, "include") {
            found = unquoted(value)
                .and_then(|path| search(Path::new(path.as_str()), name, budget))
                .or(found);
        }
    }
    found
}

/// The rest of a line that starts with the words of `name`, such as `sentinel auth-pass GROUP`.
fn argument<'l>(line: &'l str, name: &str) -> Option<&'l str> {
    name.split(' ').try_fold(line.trim(), |rest, word| {
        let (first, rest) = rest.split_once([' ', '\t'])?;
        first.eq_ignore_ascii_case(word).then(|| rest.trim_start())
    })
}

/// Decodes an argument, which may be in single quotes, or in double quotes with C-style escapes.
fn unquoted(text: &str) -> Option<Zeroizing<String>> {
    if let Some(inner) = text.strip_prefix('\'') {
        return Some(inner.strip_suffix('\'')?.replace(r"\'", "'").into());
    }
    let Some(inner) = text.strip_prefix('"') else {
        return Some(text.to_owned().into());
    };
    let (mut bytes, mut value) = (inner.strip_suffix('"')?.bytes(), Vec::new());
    while let Some(byte) = bytes.next() {
        value.push(match byte {
            b'\\' => match bytes.next()? {
                b'x' => hex::decode([bytes.next()?, bytes.next()?]).ok()?.pop()?,
                b'n' => b'\n',
                b'r' => b'\r',
                b't' => b'\t',
                b'a' => 0x07,
                b'b' => 0x08,
                other => other,
            },
            other => other,
        });
    }
    String::from_utf8(value).ok().map(Zeroizing::new)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::{prelude::*, test_runner::RngSeed};

    #[test]
    fn only_included_users_and_modules_prevent_a_rewrite() {
        let dir = tempfile::tempdir().unwrap();
        let main = dir.path().join("redis.conf");
        for (included, is_broken) in [
            ("maxmemory 1gb", false),
            ("user app on", true),
            ("loadmodule /a.so", true),
        ] {
            std::fs::write(dir.path().join("more.conf"), included).unwrap();
            for pattern in ["more.conf", "m*.conf"] {
                std::fs::write(
                    &main,
                    format!("user own on\ninclude {}/{pattern}", dir.path().display()),
                )
                .unwrap();
                assert_eq!(breaks_on_rewrite(&main), is_broken, "{included} in {pattern}");
            }
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn quoted_arguments_are_decoded_and_truncated_ones_are_refused(value in ".{0,20}", cut: usize) {
            let escaped: String = value.bytes().map(|byte| format!("\\x{byte:02x}")).collect();
            prop_assert_eq!(&*unquoted(&format!("\"{escaped}\"")).unwrap(), &value);
            let part = &escaped[..cut % (escaped.len() + 1)];
            let decoded = unquoted(&format!("\"{part}\""));
            prop_assert!(decoded.is_none_or(|start| value.starts_with(start.as_str())));
        }
    }
}
