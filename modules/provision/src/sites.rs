//! The `site` section of a site's node spec: which machines may boot the installer, and which images to cache.

use std::collections::{BTreeMap, BTreeSet};

use palisade_capacity::pools::{self, PolicyValidator, Pool};
use palisade_contract::{
    Context, Finding, Module, Problems, Result, Severity,
    id::{NAME_RULE, is_name},
    node::{Capability, Node},
    node_spec::NodeSpecPart,
};
use palisade_site::{Boot, Image, Machine};
use palisade_state::View;
use serde_json::{Value, json};

use crate::{images, workflow::WORKFLOWS};

const PREWARM_MAX: usize = 16;
/// The most images in a site's section, which must fit into one record.
const CACHED_MAX: usize = 64;

pub(crate) fn is_site(node: &Node) -> bool {
    node.supports(Capability::Site)
}

fn part(field: &str, value: Value) -> NodeSpecPart {
    NodeSpecPart { site: [(field.to_owned(), value)].into(), ..NodeSpecPart::default() }
}

/// The module `site-boot`, which lists the machines of running workflows in `site.boot`.
pub struct SiteBoot;

impl Module for SiteBoot {
    fn name(&self) -> &'static str {
        "site-boot"
    }

    fn node_spec(&self, _: &Context, view: &View, node: &Node) -> Result<NodeSpecPart> {
        let listed = WORKFLOWS.by_index(view, "listed", node.id.as_str())?.into_iter();
        let machines: Vec<Machine> = listed.map(|(_, row)| row.value.for_site()).collect();
        if machines.is_empty() {
            return Ok(NodeSpecPart::default());
        }
        Ok(part("boot", json!(Boot { active: true, machines })))
    }
}

/// The images that pools prewarm, by digest, and why each of the others is left out.
fn prewarmed(view: &View) -> Result<(BTreeMap<String, Image>, Vec<String>)> {
    let (mut cached, mut problems) = (BTreeMap::new(), vec![]);
    for pool in pools::all(view)? {
        for name in &pool.policy.prewarm_images {
            let mut skip =
                |why| problems.push(format!("pool {} prewarms image {name}, {why}", pool.name));
            let Some(image) = images::find(view, &pool.owner, name)? else {
                skip("which does not exist");
                continue;
            };
            match image.trusted_key(view)? {
                None => skip("whose signer is revoked"),
                Some(_) if cached.contains_key(&image.sha256) => {}
                Some(_) if cached.len() == CACHED_MAX => skip("but sites already cache 64 images"),
                Some(key) => drop(cached.insert(image.sha256.clone(), image.for_site(key))),
            }
        }
    }
    Ok((cached, problems))
}

pub(crate) fn cache_images(view: &View, node: &Node) -> Result<NodeSpecPart> {
    let images: Vec<Image> =
        if is_site(node) { prewarmed(view)?.0.into_values().collect() } else { vec![] };
    Ok(if images.is_empty() { NodeSpecPart::default() } else { part("cacheImages", json!(images)) })
}

pub(crate) fn findings(view: &View) -> Result<Vec<Finding>> {
    let problems = prewarmed(view)?.1;
    let finding = problems.first().map(|message| Finding {
        check: "provision.prewarm".to_owned(),
        severity: Severity::Warning,
        message: message.clone(),
        fix: "add the image with `palisade disk-image add`, or remove it from policy.prewarmImages"
            .to_owned(),
        count: Some(problems.len() as u64),
    });
    Ok(finding.into_iter().collect())
}

/// Validates `policy.prewarmImages`.
pub(crate) struct Prewarming;

impl PolicyValidator for Prewarming {
    fn validate(&self, pool: &Pool, problems: &mut Problems) {
        let (names, mut seen) = (&pool.policy.prewarm_images, BTreeSet::new());
        if names.len() > PREWARM_MAX {
            problems
                .add("/policy/prewarmImages", format!("must have at most {PREWARM_MAX} images"));
        }
        for (index, name) in names.iter().enumerate() {
            let at = format!("/policy/prewarmImages/{index}");
            if !is_name(name) {
                problems
                    .add(at, format!("must be a name from `palisade disk-image ls`: {NAME_RULE}"));
            } else if !seen.insert(name) {
                problems.add(at, "is listed twice");
            }
        }
        if pool.policy.extensions.contains_key("provision") {
            let message = "has no settings; list images in policy.prewarmImages";
            problems.add("/policy/extensions/provision", message);
        }
    }
}
