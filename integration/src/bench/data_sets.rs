//! The benchmark's data sets, and how each changes between backups.

use super::{measure, peers::Step, run::BenchPlan};
use crate::dataset::{edit, image, long_text, many, tree};
use anyhow::ensure;
use std::{
    env,
    fs::{self, File},
    os::unix::fs::FileExt as _,
    path::{Path, PathBuf},
    process::Command,
};

/// Bytes of text per insertion between two backups. The full-size text gets a thousand insertions.
const BYTES_PER_INSERTION: u64 = (1 << 30) / 1_000;
/// Fraction of the image's pages that are rewritten between two backups.
const REWRITTEN_FRACTION: f64 = 0.01;
/// Size of the image of text in MiB, at scale 1.
const TEXT_IMAGE_MIB: u64 = 2048;
/// Fraction of that image's pages that are binary.
const BINARY_FRACTION: f64 = 0.1;
/// The offset and bytes of a boot sector's signature, by which a backup recognises a disk image.
const BOOT_SIGNATURE: (u64, &[u8]) = (510, b"\x55\xaa");
/// Lists the directories of the data set `real`, separated by colons.
const REAL_FILES_VARIABLE: &str = "HOLDFAST_BENCH_FILES";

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
    /// A disk image whose pages are mostly text.
    TextImage(long_text::TextGenerator, image::Spec),
    /// Copies of these directories.
    Real(Vec<PathBuf>),
}

impl DataSet {
    /// All data sets at the configured scale.
    pub(super) fn all(plan: &BenchPlan) -> Vec<Self> {
        let (seed, scaled) = (plan.seed, |full: u64| (full as f64 * plan.scale) as u64);
        let bytes = scaled(TEXT_IMAGE_MIB).max(1) << 20;
        let pages = bytes / image::PAGE as u64;
        let real_dirs = env::var_os(REAL_FILES_VARIABLE).map(|list| env::split_paths(&list).collect());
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
            Self::TextImage(
                long_text::TextGenerator::new(long_text::Spec { seed, bytes }),
                image::Spec { seed, pages },
            ),
            Self::Real(real_dirs.unwrap_or_default()),
        ]
    }

    pub(super) fn name(&self) -> &'static str {
        match self {
            Self::Tree(_) => "tree",
            Self::Image(_) => "image",
            Self::Text(_) => "text",
            Self::Many(_) => "many",
            Self::TextImage(..) => "text-image",
            Self::Real(_) => "real",
        }
    }

    /// Whether only Holdfast is measured by default, because the other tools would take hours.
    pub(super) fn is_holdfast_only(&self) -> bool {
        matches!(self, Self::Many(_))
    }

    /// Whether the backups are made only once, and each round restores them.
    pub(super) fn repeats_only_restores(&self) -> bool {
        matches!(self, Self::TextImage(..))
    }

    /// Approximate size on disk in bytes.
    pub(super) fn bytes_needed(&self) -> u64 {
        match self {
            // The mean file size plus a margin.
            Self::Tree(generator) => generator.files() * 24_000,
            Self::Image(spec) | Self::TextImage(_, spec) => spec.bytes(),
            Self::Text(generator) => generator.bytes(),
            Self::Many(spec) => spec.files * 4_096,
            Self::Real(dirs) => dirs.iter().map(|dir| measure::stored_bytes(dir)).sum(),
        }
    }

    /// Creates the data at `path` and returns its size in bytes.
    pub(super) fn make(&self, path: &Path) -> anyhow::Result<u64> {
        match self {
            Self::Tree(generator) => Ok(generator.make(path)?.bytes),
            Self::Image(spec) => image::make(*spec, path).map(|()| spec.bytes()),
            Self::Text(generator) => generator.make(path).map(|()| generator.bytes()),
            Self::Many(spec) => many::make(*spec, path),
            Self::TextImage(generator, spec) => {
                generator.make(path)?;
                // No round uses this version.
                image::rewrite(*spec, path, BINARY_FRACTION, u64::MAX)?;
                let (offset, signature) = BOOT_SIGNATURE;
                File::options()
                    .write(true)
                    .open(path)?
                    .write_all_at(signature, offset)?;
                Ok(spec.bytes())
            }
            Self::Real(dirs) => {
                ensure!(
                    !dirs.is_empty(),
                    "set {REAL_FILES_VARIABLE} to the directories to back up"
                );
                fs::create_dir(path)?;
                for (number, dir) in dirs.iter().enumerate() {
                    let mut copy = Command::new("cp");
                    copy.args(["-a", "--"])
                        .arg(dir)
                        .arg(path.join(number.to_string()));
                    ensure!(copy.status()?.success(), "cannot copy {}", dir.display());
                }
                Ok(measure::stored_bytes(path))
            }
        }
    }

    /// Modifies the data and returns the number of changed bytes.
    pub(super) fn change(&self, path: &Path, version: u64) -> anyhow::Result<u64> {
        match self {
            Self::Tree(generator) => Ok(edit::edit(generator, path, version)?.bytes),
            Self::Image(spec) | Self::TextImage(_, spec) => {
                image::rewrite(*spec, path, REWRITTEN_FRACTION, version)
            }
            Self::Text(generator) => {
                let count = generator.bytes().div_ceil(BYTES_PER_INSERTION);
                generator.insert(path, count as usize, version)
            }
            Self::Many(_) | Self::Real(_) => Ok(0),
        }
    }

    /// The backups of one round, in order.
    pub(super) fn backups(&self) -> &'static [Step] {
        match self {
            Self::Tree(_) => &[Step::First, Step::Unchanged, Step::Changed],
            Self::Image(_) | Self::Text(_) | Self::TextImage(..) => &[Step::First, Step::Changed],
            Self::Many(_) | Self::Real(_) => &[Step::First, Step::Unchanged],
        }
    }

    /// The step's label in the table.
    pub(super) fn step_name(&self, step: Step) -> &'static str {
        match (self, step) {
            (_, Step::First) => "first",
            (_, Step::Unchanged) => "unchanged",
            (Self::Image(_) | Self::TextImage(..), Step::Changed) => "1 % rewritten",
            (Self::Text(_), Step::Changed) => "insertions",
            (Self::Tree(_) | Self::Many(_) | Self::Real(_), Step::Changed) => "after edits",
        }
    }
}
