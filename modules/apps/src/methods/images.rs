//! `apps.images`, and what `apps.up` does with its result.

use std::collections::BTreeMap;

use futures::future::BoxFuture;
use palisade_contract::{MethodContext, Problems, Result, input::pointer_segment};
use palisade_state::{Tx, View};
use palisade_workloads::apps::{self, MovedTags};

use super::read::AppSelector;
use crate::{
    admit::own_workload,
    document::Document,
    records::{APPS, Kind, scoped},
};

const DIGEST_BYTES_MAX: usize = 512;

pub(crate) fn moved(
    cx: MethodContext,
    view: View,
    input: AppSelector,
) -> BoxFuture<'static, Result<MovedTags>> {
    Box::pin(async move {
        let AppSelector { app, tenant } = input;
        let row = super::found(APPS.get(&view, &scoped(&tenant, &app))?, &app)?.value;

        let mut workloads = Vec::new();
        for member in row.members.iter().filter(|member| member.kind == Kind::Workload) {
            let mut reading = Tx::new(view.clone());
            workloads.extend(own_workload(&mut reading, &tenant, &app, &member.name)?);
        }
        apps::moved_tags(&cx.context, &view, &workloads).await
    })
}

pub(crate) fn check(images: &BTreeMap<String, String>, problems: &mut Problems) {
    for (tag, digest) in images {
        let (name, hex) = digest.rsplit_once("sha256:").unwrap_or_default();
        let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"._-/:[]".contains(&byte);
        let is_valid = digest.len() <= DIGEST_BYTES_MAX
            && (name.is_empty()
                || name.strip_suffix('@').is_some_and(|name| name.bytes().all(is_plain)))
            && hex.len() == 64
            && hex.bytes().all(|byte| byte.is_ascii_hexdigit());
        if !is_valid {
            problems.add(
                format!("/images/{}", pointer_segment(tag)),
                "must be sha256:HEX or NAME@sha256:HEX",
            );
        }
    }
}

/// The digests of the workloads that have these tags, by short name.
pub(crate) fn by_service(
    images: &BTreeMap<String, String>,
    document: &Document,
) -> BTreeMap<String, String> {
    let mut pinned = BTreeMap::new();
    for workload in &document.workloads {
        if let Some(tag) = workload.value["task"]["image"].as_str()
            && let Some(digest) = images.get(tag)
        {
            pinned.insert(workload.name().to_owned(), digest.clone());
        }
    }
    pinned
}
