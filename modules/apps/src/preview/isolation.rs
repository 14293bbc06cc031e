//! `APP-8`: rewrites a document so that a preview has its own hosts, ports and data.

use super::hosts;
use crate::{
    copies::{Case, Rewriter},
    data::items,
    document::Document,
    records::AppRow,
};

/// Rewrites the document of a preview, and leaves that of any other app as it is. Returns warnings.
pub fn isolate(row: &mut AppRow, document: &mut Document) -> Vec<String> {
    let Some(preview) = &mut row.preview else { return Vec::new() };
    let app = row.name.as_str();
    for workload in &mut document.workloads {
        for route in items(&mut workload.value, "/routes") {
            let host = route["host"].as_str().and_then(|host| hosts::to_replace(app, host));
            preview.replaced_hosts.extend(host);
        }
    }

    let rewriter = Rewriter { app, hosts: preview.replaced_hosts.clone(), ..Rewriter::default() };
    let warnings = rewriter.document(Case::Preview, document);
    // The paths that these members shared are volumes now, which keep them on one node.
    document.together.clear();
    warnings.into_iter().map(|what| format!("the preview {what}")).collect()
}
