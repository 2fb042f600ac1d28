//! Compares Helm's release records with the target, and renames namespaces within them.
//!
//! Without the renaming, `helm upgrade` and `helm uninstall` in the new namespace would change the objects in the old one.

use super::mapping::{self, Mapping};
use crate::{
    Client,
    error::Outcome,
    layout::FILE_MAX,
    object::{Identity, encode, items, items_mut, set, text},
    yaml,
};
use base64::{Engine as _, engine::general_purpose::STANDARD};
use flate2::{Compression, read::GzDecoder, write::GzEncoder};
use serde_json::Value;
use std::io::{Read as _, Write as _};

/// Whether `saved` records a deployed revision, and the target has deployed a later one.
pub(super) fn is_superseded(client: &Client, id: &Identity, saved: &Value) -> Outcome<bool> {
    let labels = &saved["metadata"]["labels"];
    if !matches!(id.resource.as_str(), "secrets" | "configmaps")
        || labels["owner"] != "helm"
        || labels["status"] != "deployed"
    {
        return Ok(false);
    }
    let selector = encode(&format!(
        "owner=helm,status=deployed,name={}",
        text(labels, "/name")
    ));
    let records = client.get(&format!("{}?labelSelector={selector}", id.collection_url()))?;
    let revision = |record: &Value| text(record, "/metadata/labels/version").parse::<u64>().ok();
    Ok(items(&records, "/items")
        .iter()
        .any(|record| revision(record) > revision(saved)))
}

/// Renames namespaces within a release record, and leaves other objects unchanged. Returns `None` if the record cannot
/// be decoded.
pub(super) fn rename(mapping: &Mapping, resource: &str, object: &mut Value) -> Option<()> {
    let is_release =
        object["metadata"]["labels"]["owner"] == "helm" && matches!(resource, "secrets" | "configmaps");
    let Some(stored) = object["data"]["release"]
        .as_str()
        .filter(|_| is_release && !mapping.is_empty())
    else {
        return Some(());
    };
    // Helm encodes the record in Base64, and a Secret encodes its values again.
    let layers = if resource == "secrets" { 2 } else { 1 };
    let compressed =
        (0..layers).try_fold(stored.as_bytes().to_vec(), |bytes, _| STANDARD.decode(bytes).ok())?;
    let mut json = Vec::new();
    GzDecoder::new(&compressed[..])
        .take(FILE_MAX as u64)
        .read_to_end(&mut json)
        .ok()?;
    let mut release: Value = serde_json::from_slice(&json).ok()?;
    let Some(namespace) = mapping.get(release["namespace"].as_str()?) else {
        return Some(());
    };
    set(&mut release, "", "namespace", namespace.as_str());
    rename_manifest(mapping, &mut release)?;
    for hook in items_mut(&mut release, "/hooks") {
        rename_manifest(mapping, hook)?;
    }
    let mut encoder = GzEncoder::new(Vec::new(), Compression::best());
    encoder.write_all(release.to_string().as_bytes()).ok()?;
    let encoded = STANDARD.encode(encoder.finish().ok()?);
    set(
        object,
        "/data",
        "release",
        (1..layers).fold(encoded, |text, _| STANDARD.encode(text)),
    );
    Some(())
}

/// Rewrites the YAML documents in `manifest` that refer to a renamed namespace.
fn rename_manifest(mapping: &Mapping, parent: &mut Value) -> Option<()> {
    let Some(Value::String(manifest)) = parent.get_mut("manifest") else {
        return Some(());
    };
    let mut documents = Vec::new();
    for document in manifest.split("\n---\n") {
        let mut kept = document.to_owned();
        if mapping.keys().any(|old| document.contains(old.as_str())) {
            let original = parse_document(document)?;
            let mut renamed = original.clone();
            mapping::apply(mapping, &mut renamed);
            items_mut(&mut renamed, "/items").for_each(|item| mapping::apply(mapping, item));
            if renamed != original {
                let header = document
                    .split_inclusive('\n')
                    .take_while(|line| line.starts_with(['#', '-']));
                kept = header.collect::<String>() + &yaml::to_text(&renamed);
            }
        }
        documents.push(kept);
    }
    *manifest = documents.join("\n---\n");
    Some(())
}

/// Parses one document of a manifest. Splitting removed its final line break, which a block scalar needs.
fn parse_document(document: &str) -> Option<Value> {
    yaml::parse(format!("{document}\n").as_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn only_documents_with_the_old_namespace_are_rewritten() {
        let other = "# Source: shop/b.yaml\nkind: B\nmetadata: {name: shop}\n";
        let manifest = format!("---\n# Source: shop/a.yaml\nmetadata: {{namespace: shop}}\n---\n{other}");
        let (mut release, mapping) = (
            json!({"manifest": manifest}),
            [("shop".into(), "copy".into())].into(),
        );
        rename_manifest(&mapping, &mut release).unwrap();
        assert_eq!(
            release["manifest"],
            format!("---\n# Source: shop/a.yaml\nmetadata:\n  namespace: copy\n\n---\n{other}")
        );
        let mut unreadable = json!({"metadata": {"labels": {"owner": "helm"}}, "data": {"release": "AAAA"}});
        assert!(rename(&mapping, "secrets", &mut unreadable).is_none());
    }
}
