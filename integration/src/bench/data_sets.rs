//! The benchmark's data sets, and how each changes between backups.

use super::{peers::Step, run::BenchPlan};
use crate::dataset::{edit, image, long_text, many, tree};
use std::path::Path;

/// Bytes of text per insertion between two backups. The full-size text gets a thousand insertions.
const BYTES_PER_INSERTION: u64 = (1 << 30) / 1_000;
/// Fraction of the image's pages that are rewritten between two backups.
const REWRITTEN_FRACTION: f64 = 0.01;

#[derive(Debug)]
pub(super) enum DataSet {
    /// A tree of files like a source code repository.
    Tree(tree::TreeGenerator),
    /// A disk image of pages.
    Image(image::Spec),
    /// One long text file.
    Text(long_text::TextGenerator),
    /// Very many tiny files.
    Many(many::Spec),
}

impl DataSet {
    /// All data sets at the configured scale.
    pub(super) fn all(plan: &BenchPlan) -> Vec<Self> {
        let (seed, scaled) = (plan.seed, |full: u64| (full as f64 * plan.scale) as u64);
        vec![
            Self::Tree(tree::TreeGenerator::new(tree::Spec {
                seed,
                files: (scaled(tree::Spec::large(0).files as u64) as usize).max(100),
            })),
            Self::Image(image::Spec {
                seed,
                pages: scaled(image::Spec::large(0).pages).max(1_000),
            }),
            Self::Text(long_text::TextGenerator::new(long_text::Spec {
                seed,
                bytes: scaled(long_text::Spec::large(0).bytes).max(1 << 20),
            })),
            Self::Many(many::Spec {
                seed,
                files: scaled(many::Spec::large(0).files).max(1_000),
            }),
        ]
    }

    pub(super) fn name(&self) -> &'static str {
        match self {
            Self::Tree(_) => "tree",
            Self::Image(_) => "image",
            Self::Text(_) => "text",
            Self::Many(_) => "many",
        }
    }

    /// Whether only Holdfast is measured by default, because the other tools would take hours.
    pub(super) fn is_holdfast_only(&self) -> bool {
        matches!(self, Self::Many(_))
    }

    /// Approximate size on disk in bytes.
    pub(super) fn bytes_needed(&self) -> u64 {
        match self {
            // The mean file size plus a margin.
            Self::Tree(generator) => generator.files() * 24_000,
            Self::Image(spec) => spec.bytes(),
            Self::Text(generator) => generator.bytes(),
            Self::Many(spec) => spec.files * 4_096,
        }
    }

    /// Creates the data at `path` and returns its size in bytes.
    pub(super) fn make(&self, path: &Path) -> anyhow::Result<u64> {
        match self {
            Self::Tree(generator) => Ok(generator.make(path)?.bytes),
            Self::Image(spec) => image::make(*spec, path).map(|()| spec.bytes()),
            Self::Text(generator) => generator.make(path).map(|()| generator.bytes()),
            Self::Many(spec) => many::make(*spec, path),
        }
    }

    /// Modifies the data and returns the number of changed bytes.
    pub(super) fn change(&self, path: &Path, version: u64) -> anyhow::Result<u64> {
        match self {
            Self::Tree(generator) => Ok(edit::edit(generator, path, version)?.bytes),
            Self::Image(spec) => image::rewrite(*spec, path, REWRITTEN_FRACTION, version),
            Self::Text(generator) => {
                let count = generator.bytes().div_ceil(BYTES_PER_INSERTION);
                generator.insert(path, count as usize, version)
            }
            Self::Many(_) => Ok(0),
        }
    }

    /// The backups of one round, in order.
    pub(super) fn backups(&self) -> &'static [Step] {
        match self {
            Self::Tree(_) => &[Step::First, Step::Unchanged, Step::Changed],
            Self::Image(_) | Self::Text(_) => &[Step::First, Step::Changed],
            Self::Many(_) => &[Step::First, Step::Unchanged],
        }
    }

    /// The step's label in the table.
    pub(super) fn step_name(&self, step: Step) -> &'static str {
        match (self, step) {
            (_, Step::First) => "first",
            (_, Step::Unchanged) => "unchanged",
            (Self::Image(_), Step::Changed) => "1 % rewritten",
            (Self::Text(_), Step::Changed) => "insertions",
            (Self::Tree(_) | Self::Many(_), Step::Changed) => "after edits",
        }
    }
}
