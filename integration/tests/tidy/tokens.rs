//! Reads Rust source as tokens.

use proc_macro2::{Delimiter, TokenStream, TokenTree};
use std::{fs, path::Path};

pub(crate) fn tokens_of(file: &Path) -> TokenStream {
    fs::read_to_string(file).unwrap().parse().unwrap()
}

pub(crate) fn identifiers(tokens: TokenStream) -> Vec<String> {
    let names = tokens.into_iter().flat_map(|token| match token {
        TokenTree::Group(group) => identifiers(group.stream()),
        TokenTree::Ident(name) => vec![name.to_string()],
        _ => Vec::new(),
    });
    names.collect()
}

pub(crate) fn is_test_attribute(tokens: TokenStream) -> bool {
    identifiers(tokens) == ["cfg", "test"]
}

/// The tokens after the first item, field or statement.
pub(crate) fn after_item(tokens: &[TokenTree]) -> &[TokenTree] {
    let end = tokens.iter().position(|token| match token {
        TokenTree::Group(group) => group.delimiter() == Delimiter::Brace,
        other => matches!(other.to_string().as_str(), ";" | ","),
    });
    end.map_or(&[], |end| &tokens[end + 1..])
}
