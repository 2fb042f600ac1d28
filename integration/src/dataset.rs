//! Data sets generated from a seed, identical on every machine.
//!
//! There are four: a tree of source-code-like files, an image of mixed pages, a long text, and a tree of very many tiny
//! files. The first three can also be modified reproducibly.

pub mod edit;
pub mod image;
pub mod long_text;
pub mod many;
mod text;
pub mod tree;
