//! This crate has no code. Its manifest selects the features with which the tests of the workspace are built.

#![forbid(unsafe_code)]
