//! Writes the word lists of masked copies as SQL functions. The programs then need only the words, and not the
//! generators of `fake`.

use fake::locales::{Data, EN};
use std::{env, fs, io, path::Path};

/// Longer words are omitted, which bounds the length of an e-mail address.
const WORD_LEN_MAX: usize = 12;

fn main() -> io::Result<()> {
    println!("cargo::rerun-if-changed=build.rs");
    let mut script = String::new();
    for (name, words) in [
        ("first_names", <EN as Data>::NAME_FIRST_NAME),
        ("last_names", <EN as Data>::NAME_LAST_NAME),
        ("street_suffixes", <EN as Data>::ADDRESS_STREET_SUFFIX),
        ("city_suffixes", <EN as Data>::ADDRESS_CITY_SUFFIX),
        ("words", <EN as Data>::LOREM_WORD),
    ] {
        let mut words = words.to_vec();
        words
            .retain(|word| word.len() <= WORD_LEN_MAX && word.bytes().all(|byte| byte.is_ascii_alphabetic()));
        script += &format!(
            "CREATE FUNCTION holdfast_mask.{name}() RETURNS jsonb LANGUAGE sql IMMUTABLE PARALLEL SAFE AS $$ SELECT '{words:?}'::jsonb $$;\n"
        );
    }
    let dir = env::var_os("OUT_DIR").ok_or_else(|| io::Error::other("OUT_DIR is not set"))?;
    fs::write(Path::new(&dir).join("words.sql"), script)
}
