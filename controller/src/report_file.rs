//! Signed report files: JSON, or a self-contained HTML page without scripts or external resources.

use crate::error::{Error, Result, from_net_error};
use holdfast_net::{
    pki::TlsIdentity,
    signed_file::{Format, sign},
};
use serde::Serialize;

const HEAD: &str = r#"<!DOCTYPE html>
<html lang="en">
<head>
<meta charset="utf-8">
<meta name="viewport" content="width=device-width, initial-scale=1">
<meta http-equiv="Content-Security-Policy" content="default-src 'none'; style-src 'unsafe-inline'">
<style>
body { font: 15px/1.5 system-ui, sans-serif; color: #1c2128; background: #fff; max-width: 64rem; margin: 2rem auto; padding: 0 1rem }
table { border-collapse: collapse; width: 100% }
th, td { text-align: left; vertical-align: top; padding: .35rem .75rem .35rem 0; border-bottom: 1px solid #d0d7de }
td:last-child { overflow-wrap: anywhere }
h2 { margin-top: 2rem; font-size: 1.15rem }
.good { color: #116329 } .partial { color: #7d4e00 } .bad { color: #a40e26 } footer { margin-top: 2rem; color: #57606a }
</style>
"#;

/// Signs the page of a report, or its JSON if `html` is `None`.
pub(crate) fn signed(report: &impl Serialize, html: Option<String>, signer: &TlsIdentity) -> Result<String> {
    let (text, format) = match html {
        Some(html) => (html, Format::Html),
        None => {
            let json =
                serde_json::to_string_pretty(report).map_err(|error| Error::Internal(error.to_string()))?;
            (json, Format::Json)
        }
    };
    let now = holdfast_core::unix_millis(holdfast_core::now());
    sign(&text, format, signer, now).map_err(from_net_error)
}

/// Completes a page. The arguments are HTML, and `class` is `good`, `partial` or `bad`.
pub(crate) fn page(title: &str, class: &str, verdict: &str, body: &str, note: &str) -> String {
    format!(
        "{HEAD}<title>{title}</title>\n</head>\n<body>\n<h1>{title}: <span class=\"{class}\">{verdict}</span></h1>\n\
         {body}<footer>{note} To check this file's signature, run \
         <code>holdfastctl plan verify-report FILE</code>.</footer>\n</body>\n</html>\n"
    )
}

/// Renders rows of plain text.
pub(crate) fn table<const N: usize>(columns: [&str; N], rows: impl Iterator<Item = [String; N]>) -> String {
    let rows: Vec<String> = rows
        .map(|cells| {
            format!(
                "<tr><td>{}</td></tr>\n",
                cells.map(|cell| escape(&cell)).join("</td><td>")
            )
        })
        .collect();
    if rows.is_empty() {
        return "<p>None.</p>\n".into();
    }
    format!(
        "<table>\n<tr><th>{}</th></tr>\n{}</table>\n",
        columns.join("</th><th>"),
        rows.concat()
    )
}

/// Escapes text for element content. No value is placed in an attribute.
pub(crate) fn escape(text: &str) -> String {
    holdfast_core::escape(text)
        .replace('&', "&amp;")
        .replace('<', "&lt;")
        .replace('>', "&gt;")
}
