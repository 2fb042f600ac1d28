//! Reads documents from files, directories and standard input.

use super::{
    Document, FILE_MAX,
    kinds::{listed_documents, sort_for_apply},
    parse,
};
use holdfast_core::{
    ErrorKind, Fault, Result,
    fault::{invalid, io},
    message, text,
};
use holdfast_net::durable;
use std::{
    io::Read as _,
    path::{Path, PathBuf},
};

/// Maximum number of document files in one directory.
const FILES_MAX: usize = 10_000;

/// Reads the documents of all paths, and returns them in the order in which they are applied. Fails if any is invalid.
pub(crate) fn load(paths: &[PathBuf]) -> Result<Vec<Document>> {
    let mut documents = Vec::new();
    for path in paths {
        for file in files_of(path)? {
            documents.extend(read(&file)?);
        }
    }
    sort_for_apply(documents)
}

/// The path itself, or the YAML and JSON files of a directory. Hidden files and subdirectories are skipped.
fn files_of(path: &Path) -> Result<Vec<PathBuf>> {
    if path == Path::new("-") || !path.is_dir() {
        return Ok(vec![path.to_owned()]);
    }
    let failed = || io(format!("list {}", path.display()));
    let mut files = Vec::new();
    for entry in path.read_dir().map_err(failed())? {
        let entry = entry.map_err(failed())?;
        let file = entry.path();
        let is_document = file
            .extension()
            .is_some_and(|extension| extension == "yaml" || extension == "yml" || extension == "json");
        if is_document && !entry.file_name().as_encoded_bytes().starts_with(b".") && !file.is_dir() {
            files.push(file);
        }
        if files.len() > FILES_MAX {
            return Err(invalid(format!(
                "{} contains more than {FILES_MAX} document files",
                path.display()
            )));
        }
    }
    if files.is_empty() {
        return Err(invalid(format!(
            "{} contains no .yaml, .yml or .json file",
            path.display()
        )));
    }
    files.sort();
    Ok(files)
}

fn read(file: &Path) -> Result<Vec<Document>> {
    let bytes = if file == Path::new("-") {
        let mut bytes = Vec::new();
        let limit = FILE_MAX as u64 + 1;
        std::io::stdin()
            .take(limit)
            .read_to_end(&mut bytes)
            .map_err(io("read standard input"))?;
        if bytes.len() > FILE_MAX {
            return Err(Fault::new(
                ErrorKind::TooLarge,
                "the documents on standard input exceed the size limit",
            ));
        }
        bytes
    } else {
        durable::read(file, FILE_MAX)?
    };
    let with_file_name = |mut fault: Fault| {
        fault.message = format!("{}: {}", file.display(), fault.message);
        fault
    };
    let text = text::decode(&bytes).map_err(|error| with_file_name(invalid(error)))?;
    let documents = parse(&text).map_err(with_file_name)?;
    if listed_documents(&text)?.is_some() {
        message!(
            "note: {} is the output of `holdfastctl get`; only the `document` field of each item is used",
            file.display()
        );
    }
    Ok(documents)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_may_hold_documents_and_the_output_of_get() {
        let dir = tempfile::tempdir().unwrap();
        let list = "kind: SourceList\nitems:\n- snapshots: 1\n  document: {kind: Source, name: h/a, files: {roots: [/srv]}}";
        for (name, text) in [
            ("a.yaml", list),
            ("b.yml", "kind: Policy\nname: p"),
            ("README", "["),
            (".c.yaml", "["),
        ] {
            std::fs::write(dir.path().join(name), text).unwrap();
        }
        let titles: Vec<String> = load(&[dir.path().into()])
            .unwrap()
            .iter()
            .map(Document::title)
            .collect();
        assert_eq!(titles, ["policy p", "source h/a"]);
        let twice = load(&[dir.path().into(), dir.path().join("b.yml")]).unwrap_err();
        assert!(twice.message.contains("twice"), "{twice}");
    }
}
