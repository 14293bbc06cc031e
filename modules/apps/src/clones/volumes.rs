//! `CLONE-1`: names all volumes of a clone after it, the same way in a snapshot's document and in a project's files.

use std::collections::BTreeMap;

use palisade_node_config::volume_names::{is_docker_name, is_of_file, of_shared_mount};
use palisade_volumes::snapshots::Replacement;
use serde_json::json;

use crate::{
    copies::{Case, Rewriter, stand_in},
    data::{each_shared, each_shared_mount},
    document::{Document, slug},
    records::{AppRow, Kind, Member},
    snapshots::Snapshot,
};

/// By its name in a document's mounts, the name that each shared volume has in those of a clone.
fn own_names(source: &str, document: &mut Document) -> BTreeMap<String, String> {
    let (entries, mut names) = (document.volumes.clone(), BTreeMap::new());
    each_shared_mount(document, |_, volume, _| {
        let named = entries.iter().find(|entry| entry.volume == volume && !entry.name.is_empty());
        let mut keys = volume.match_indices('_').map(|(at, _)| slug(&volume[at + 1..]));
        let own = match named {
            Some(entry) => stand_in(&entry.name),
            None if !volume.contains('_') => volume.to_owned(),
            // The source's volume may have been imported under Docker's name for it.
            None => keys
                .find(|key| is_docker_name(volume, &of_shared_mount(source, key)))
                .unwrap_or_else(|| stand_in(volume)),
        };
        names.insert(volume.to_owned(), own);
    });
    names
}

/// Rewrites the document of a clone, and leaves that of any other app as it is.
pub fn separate(row: &AppRow, document: &mut Document) {
    let Some(source) = row.original.as_ref().filter(|_| row.cloned.is_some()) else { return };
    let names = own_names(&source.name, document);
    each_shared(document, |name| {
        if let Some(own) = name.as_str().and_then(|name| names.get(name)) {
            *name = json!(own);
        }
    });
    each_shared_mount(document, |_, volume, mount| {
        if let Some(own) = names.get(volume) {
            mount["volume"] = json!(own);
        }
        if palisade_state::planted::named("clone-mounts-source") {
            mount["volume"] = json!(of_shared_mount(&source.name, volume));
        }
    });
    document.volumes.retain(|entry| entry.name.is_empty());
    Rewriter::default().document(Case::Cloned, document);
}

/// The volumes of a clone with this document that get the parts of a snapshot.
pub(super) fn replacements(
    source: &str,
    snapshot: &Snapshot,
    app: &str,
    document: &Document,
) -> Vec<Replacement> {
    let mounted = Vec::from_iter(own_names(source, &mut document.clone()).into_values());
    let mut shared = BTreeMap::new();
    for (theirs, own) in own_names(source, &mut snapshot.document.clone()) {
        if mounted.contains(&own) {
            shared.insert(of_shared_mount(source, &theirs), of_shared_mount(app, &own));
        }
    }

    let has_owner = |volume: &String| {
        document.services().into_iter().any(|service| {
            let is_workload = document.workloads.iter().any(|spec| spec.name() == service);
            let kind = if is_workload { Kind::Workload } else { Kind::Step };
            Member { kind, name: format!("{app}-{}", slug(&service)), service, image: None }
                .owns(volume)
        })
    };
    let mut all = Vec::new();
    for part in &snapshot.parts {
        let renamed = part.name.strip_prefix(source).map(|rest| format!("{app}{rest}"));
        let own = renamed.filter(|name| has_owner(name) || is_of_file(name));
        if let Some(name) = shared.get(&part.name).cloned().or(own) {
            all.push(Replacement::new(name, part.clone()));
        }
    }
    all
}

#[cfg(test)]
mod tests {
    use palisade_state::json::from_value;

    use super::*;

    fn document(volumes: [&str; 3]) -> Document {
        let mounts = volumes.map(|volume| json!({"volume": volume, "shared": true}));
        from_value(&json!({
            "workloads": [{"name": "db", "task": {"mounts": mounts}}],
            "volumes": [{"volume": volumes[0], "name": "legacy"}],
        }))
        .unwrap()
    }

    #[test]
    fn a_volume_gets_the_same_name_from_the_snapshot_and_from_the_files() {
        let parts = [
            "_legacy",
            "shop_db_data",
            "shop_media",
            "shop-db-1.own",
            "shop_unused",
            "shop-gone-1.own",
        ];
        let snapshot = Snapshot {
            document: document(["_legacy", "shop_db_data", "media"]),
            parts: from_value(&json!(parts.map(|name| json!({"name": name})))).unwrap(),
            ..Snapshot::default()
        };
        let legacy = format!("pr_{}", stand_in("legacy"));
        for document in [&snapshot.document, &document(["old", "db-data", "media"])] {
            let names = Vec::from_iter(
                replacements("shop", &snapshot, "pr", document)
                    .into_iter()
                    .map(|volume| volume.name),
            );
            assert_eq!(names, [legacy.as_str(), "pr_db-data", "pr_media", "pr-db-1.own"]);
        }
    }
}
