//! Lists the JSON keys in the product's sources, because no scenario prints all of them.
//!
//! An entry has the form `OWNER: KEY`. The owner is the type that derives `Serialize`, or the function that builds the
//! value. Entries contain no paths, so code can move between files and crates.

#[path = "../../../tidy/tokens.rs"]
mod tokens;

use proc_macro2::{
    Delimiter, Spacing, TokenStream,
    TokenTree::{self, Group, Ident, Literal, Punct},
};
use std::{collections::BTreeSet, fs, path::Path};
use tokens::{after_item, identifiers, is_test_attribute, tokens_of};

/// Modules whose JSON is not released output: template contexts, requests to other services, and the example kind.
const EXCLUDED: [&str; 12] = [
    "controller/ctl/src/console",
    "common/notify/src/chat",
    "common/sources/example",
    "kubernetes/src/client",
    "kubernetes/src/restore/contents",
    "kubernetes/src/restore/helper",
    "kubernetes/src/restore/mapping",
    "kubernetes/src/restore/sanitise",
    "kubernetes/src/restore/scratch",
    "kubernetes/src/restore/storage",
    "kubernetes/src/restore/volumes",
    "kubernetes/src/restore/writer",
];

/// The constants whose values are keys.
const KEY_CONSTANTS: [&str; 2] = ["RECOVERED_UNTIL", "STREAM_NOT_TESTED"];

/// Parsing is slow, so a file is parsed only if it contains one of these strings or of `KEY_CONSTANTS`.
const MARKERS: [&str; 7] = [
    "Serialize",
    "json!",
    "\"] = ",
    "columns!",
    "named_enum!",
    "fn as_str",
    "counts",
];

pub(super) fn from_sources() -> BTreeSet<String> {
    let workspace = Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap();
    let mut keys = Keys::default();
    for dir in ["agent", "common", "controller"] {
        keys.scan_crates(&workspace.join(dir));
    }
    keys.0
}

#[derive(Default)]
struct Keys(BTreeSet<String>);

impl Keys {
    /// Numbers repeated entries, so that one owner cannot hide a removal from another with the same name.
    fn add(&mut self, owner: &str, key: &str) {
        let mut entry = format!("{owner}: {key}");
        let mut count = 1;
        while !self.0.insert(entry) {
            count += 1;
            entry = format!("{owner}: {key} ({count})");
        }
    }

    fn scan_crates(&mut self, dir: &Path) {
        for entry in fs::read_dir(dir).unwrap() {
            let path = entry.unwrap().path();
            if path.is_dir() && !is_excluded(&path) {
                self.scan_crates(&path);
            } else if path.ends_with("src/lib.rs") || path.ends_with("src/main.rs") {
                self.scan_module(&path, dir);
            }
        }
    }

    /// Scans `file` and its submodules, which are in `dir`. Test modules are skipped.
    fn scan_module(&mut self, file: &Path, dir: &Path) {
        let text = fs::read_to_string(file).unwrap();
        if MARKERS
            .iter()
            .chain(&KEY_CONSTANTS)
            .any(|marker| text.contains(marker))
        {
            self.scan(tokens_of(file), "const");
        }
        let mut is_test = false;
        for line in text.lines().filter(|line| !line.starts_with([' ', '/'])) {
            if let Some((_, name)) = line.strip_suffix(';').and_then(|line| line.split_once("mod ")) {
                let child = dir.join(name);
                if !is_test && !is_excluded(&child) {
                    self.scan_module(&child.with_extension("rs"), &child);
                }
            }
            is_test = line.starts_with('#') && (is_test || line.contains("(test"));
        }
    }

    /// Scans the items or statements of `owner`.
    fn scan(&mut self, stream: TokenStream, owner: &str) {
        let tokens = Vec::from_iter(stream);
        let mut rest = &tokens[..];
        while let [_, tail @ ..] = rest {
            if let Some(key) = literal_key(rest, owner) {
                self.add(owner, &key);
            }
            match std::mem::replace(&mut rest, tail) {
                [Punct(hash), Group(attribute), item @ ..] if hash.as_char() == '#' => {
                    if is_test_attribute(attribute.stream()) {
                        rest = after_item(item);
                    } else if identifiers(attribute.stream()).contains(&"Serialize".into()) {
                        self.add_type(split_item(item).0);
                    }
                }
                [Ident(word), Ident(name), ..] if word == "fn" => {
                    let (function, following) = split_item(tail);
                    let function: TokenStream = function.iter().cloned().collect();
                    let owner = format!("{name}()");
                    if identifiers(function.clone()).contains(&"counts".into()) {
                        self.add_counts(&owner, function.clone());
                    }
                    self.scan(function, &owner);
                    rest = following;
                }
                // These two macros derive `Serialize` for the types that they define.
                [Ident(name), Punct(_), Group(body), ..] if name == "records" => {
                    for item in Vec::from_iter(body.stream()).split_inclusive(ends_item) {
                        self.add_type(item);
                    }
                }
                [Ident(name), Punct(_), Group(body), ..] if name == "named_enum" => {
                    if let [.., Ident(name), Group(variants)] = &Vec::from_iter(body.stream())[..] {
                        for value in variants.stream().into_iter().filter_map(|token| string(&token)) {
                            self.add(&name.to_string(), &value);
                        }
                    }
                }
                [Group(group), ..] => self.scan(group.stream(), owner),
                _ => {}
            }
        }
    }

    /// Adds the keys of a report's `counts` map, which are written as pairs such as `("rows", 1)`.
    fn add_counts(&mut self, owner: &str, stream: TokenStream) {
        let tokens = Vec::from_iter(stream);
        for (index, token) in tokens.iter().enumerate() {
            let Group(group) = token else { continue };
            let is_unrelated = match &tokens[..index] {
                [.., Ident(function)] => function != "insert",
                // The value of a match arm
                [.., previous] => is_punct(previous, '>'),
                [] => false,
            };
            if let [key, comma, ..] = &Vec::from_iter(group.stream())[..]
                && is_punct(comma, ',')
                && !is_unrelated
                && let Some(key) = string(key)
                && key.chars().all(|letter| matches!(letter, 'a'..='z' | '_'))
            {
                self.add(owner, &key);
            }
            self.add_counts(owner, group.stream());
        }
    }

    /// Adds the fields of a struct, or the variants of an enum and their fields.
    fn add_type(&mut self, item: &[TokenTree]) {
        let (options, item) = SerdeOptions::split_off(item);
        let [Ident(keyword), Ident(name), .., Group(body)] = item else {
            return;
        };
        let name = name.to_string();
        for key in ["tag", "content"]
            .into_iter()
            .filter_map(|option| options.value(option))
        {
            self.add(&name, &key);
        }
        if keyword == "enum" {
            self.add_variants(&name, body.stream(), &options);
        } else if !options.has("transparent") && !options.has("into") {
            self.add_fields(&name, body.stream(), options.value("rename_all"));
        }
    }

    fn add_variants(&mut self, owner: &str, body: TokenStream, container: &SerdeOptions) {
        for variant in Vec::from_iter(body).split(|token| is_punct(token, ',')) {
            let (options, variant) = SerdeOptions::split_off(variant);
            let [Ident(name), fields @ ..] = variant else {
                continue;
            };
            let Some(key) = options.key(&name.to_string(), container.value("rename_all").as_deref()) else {
                continue;
            };
            if !container.has("untagged") {
                self.add(owner, &key);
            }
            if let [Group(fields)] = fields {
                let case = options
                    .value("rename_all")
                    .or(container.value("rename_all_fields"));
                self.add_fields(&format!("{owner}::{key}"), fields.stream(), case);
            }
        }
    }

    fn add_fields(&mut self, owner: &str, body: TokenStream, case: Option<String>) {
        // Generic arguments are split too, but they do not start with a name and a single colon.
        for field in Vec::from_iter(body).split(|token| is_punct(token, ',')) {
            if let (options, [Ident(name), colon, next, ..]) = SerdeOptions::split_off(field)
                && is_punct(colon, ':')
                && !is_punct(next, ':')
                && let Some(key) = options.key(&name.to_string(), case.as_deref())
            {
                self.add(owner, &key);
            }
        }
    }
}

/// The contents of the `serde` attributes of a type, variant or field.
struct SerdeOptions(Vec<TokenTree>);

impl SerdeOptions {
    /// Returns the options of `item`, and its tokens after the attributes and the visibility.
    fn split_off(mut item: &[TokenTree]) -> (Self, &[TokenTree]) {
        let mut options = Vec::new();
        while let [Punct(_), Group(attribute), rest @ ..] = item {
            if let [Ident(name), Group(list)] = &Vec::from_iter(attribute.stream())[..]
                && name == "serde"
            {
                options.extend(list.stream());
            }
            item = rest;
        }
        match item {
            [Ident(word), Group(_), rest @ ..] | [Ident(word), rest @ ..] if word == "pub" => {
                (Self(options), rest)
            }
            _ => (Self(options), item),
        }
    }

    fn has(&self, option: &str) -> bool {
        self.0.iter().any(|token| token.to_string() == option)
    }

    fn value(&self, option: &str) -> Option<String> {
        let mut tokens = self.0.iter().skip_while(|token| token.to_string() != option);
        tokens.next()?;
        Some(
            tokens
                .nth(1)
                .and_then(string)
                .expect("the form OPTION = \"VALUE\""),
        )
    }

    /// The serialised name of a field or variant, unless it is skipped. `case` is its container's `rename_all`.
    fn key(&self, name: &str, case: Option<&str>) -> Option<String> {
        if self.has("skip") || self.has("skip_serializing") {
            None
        } else if self.has("flatten") {
            Some("(flattened field)".into())
        } else {
            self.value("rename")
                .or_else(|| Some(convert_case(name.trim_start_matches("r#"), case)))
        }
    }
}

fn convert_case(name: &str, case: Option<&str>) -> String {
    let mut snake_case = String::new();
    for letter in name.chars() {
        if letter.is_uppercase() && !snake_case.is_empty() {
            snake_case.push('_');
        }
        snake_case.push(letter.to_ascii_lowercase());
    }
    match case {
        None => name.into(),
        Some("lowercase") => name.to_lowercase(),
        Some("snake_case") => snake_case,
        Some("kebab-case") => snake_case.replace('_', "-"),
        Some(other) => format!("{name} in {other}"),
    }
}

/// The key that the expression at the start of `tokens` specifies as a string.
fn literal_key(tokens: &[TokenTree], owner: &str) -> Option<String> {
    match tokens {
        // `"key": value` in `json!`
        [key @ Literal(_), colon, ..] if is_punct(colon, ':') => string(key),
        // `object["key"] = value`
        [Ident(_) | Group(_), index @ Group(_), Punct(equals), ..]
            if equals.as_char() == '='
                && equals.spacing() == Spacing::Alone
                && index.to_string().starts_with('[') =>
        {
            first_string(index)
        }
        [Ident(name), arguments, ..] if name == "serialize_field" => first_string(arguments),
        // `list = "Kind"` in `columns!`
        [Ident(name), Punct(_), kind, ..] if name == "list" => string(kind),
        // `Self::State => "key"`, for maps such as `sources_by_state`
        [arrow, key, ..] if owner == "as_str()" && is_punct(arrow, '>') => string(key),
        // `NAME: &str = "key"`
        [Ident(name), _, _, _, _, key, ..] if KEY_CONSTANTS.iter().any(|constant| name == constant) => {
            string(key)
        }
        _ => None,
    }
}

fn string(token: &TokenTree) -> Option<String> {
    let Literal(literal) = token else { return None };
    Some(literal.to_string().strip_prefix('"')?.strip_suffix('"')?.into())
}

fn first_string(token: &TokenTree) -> Option<String> {
    let Group(group) = token else { return None };
    string(&group.stream().into_iter().next()?)
}

fn is_punct(token: &TokenTree, character: char) -> bool {
    matches!(token, Punct(punct) if punct.as_char() == character)
}

fn ends_item(token: &TokenTree) -> bool {
    is_punct(token, ';') || matches!(token, Group(group) if group.delimiter() == Delimiter::Brace)
}

/// Splits `tokens` after the first type or function.
fn split_item(tokens: &[TokenTree]) -> (&[TokenTree], &[TokenTree]) {
    tokens.split_at(tokens.iter().position(ends_item).map_or(0, |end| end + 1))
}

fn is_excluded(dir: &Path) -> bool {
    EXCLUDED.iter().any(|excluded| dir.ends_with(excluded))
}

#[test]
fn keys_are_listed_as_they_are_serialised() {
    let source = r#"
        row! {
            #[derive(Serialize)]
            pub(crate) struct Row<A, B> {
                pub plain: Map<A, b::B> = convert(a, b),
                #[serde(default, rename = "new")] old: u8,
                #[serde(skip)] skipped: u8,
                #[serde(flatten)] inner: Inner,
            }
        }
        records! { pub struct Row { pub plain: u8, } }
        #[derive(Serialize)]
        #[serde(tag = "type", rename_all = "kebab-case")]
        enum State { NotRun { why_not: u8 } }
        #[derive(Deserialize)]
        struct Input { ignored: u8 }
        fn print() {
            let mut value = json!({"outer": {"inner": "text"}});
            value["added"] = value["read"] == 1;
            Report { counts: [("rows", 1)].into() }
        }
        #[cfg(test)]
        mod tests { fn sample() { json!({"ignored": 1}) } }
    "#;
    let mut keys = Keys::default();
    keys.scan(source.parse().unwrap(), "const");
    let expected = [
        "Row: (flattened field)",
        "Row: new",
        "Row: plain",
        "Row: plain (2)",
        "State: not-run",
        "State: type",
        "State::not-run: why_not",
        "print(): added",
        "print(): inner",
        "print(): outer",
        "print(): rows",
    ];
    assert_eq!(Vec::from_iter(keys.0), expected);
}
