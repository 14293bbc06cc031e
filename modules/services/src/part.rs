//! This module's part of a node's spec: the plan, and the instances of bundles.
//!
//! # Invariants
//! - `SVC-4` The part fits into one record. Services are listed with fewer
//!   endpoints first, and then entries are left out, the newest instances first.

use palisade_contract::{Context, Error, Result, node::Node, node_spec::NodeSpecPart};
use palisade_node_config::{
    Plan,
    section::{self, Section},
};
use palisade_state::{View, limits::VALUE_BYTES_MAX};
use palisade_workloads::directory::WorkloadDirectory;

use crate::{
    bundle, consumers, credentials,
    reader::Reader,
    records::{BundleInstance, DECLARATIONS, Declaration, is_involved},
    size,
};

/// What the part may take.
const RECORD_BYTES_MAX: usize = VALUE_BYTES_MAX - 4096;

/// The limits on a service's endpoints that are tried in turn.
const ENDPOINT_LIMITS: [usize; 5] = [256, 64, 16, 4, 1];

/// The part, and whether its plan had to be shortened.
pub(crate) fn of(cx: &Context, view: &View, node: &Node) -> Result<(NodeSpecPart, bool)> {
    let mut part = NodeSpecPart::default();
    credentials::add_commands(cx, view, &node.id, &mut part)?;
    if !is_involved(view, &node.id) {
        return Ok((part, false));
    }
    let declared = DECLARATIONS.get(view, &node.id.key())?.map(|row| row.value);
    let Declaration { bundles, instances } = declared.unwrap_or_default();
    for instance in instances {
        let BundleInstance { spec, credentials, secrets } = instance;
        let Some(mut spec) = credentials::deliver(cx, view, spec, credentials)? else { continue };
        let options = bundle::secrets::deliver(cx, view, &mut spec, &secrets)?;
        part.instance_options.extend(options.map(|options| (spec.id.clone(), options)));
        part.instances.insert(spec.id.clone(), spec);
    }
    let directory = cx.service::<dyn WorkloadDirectory>()?;
    let residents = directory.on_node(view, &node.id)?;
    let mut reader = Reader::new(cx, view, node);
    let mut plan = Plan { bundles, ..consumers::resolve(&mut reader, &residents)?.plan };
    let (budget, mut is_shortened) = (RECORD_BYTES_MAX.saturating_sub(size(&part)?), false);
    if size(&plan)? > budget {
        for limit in ENDPOINT_LIMITS {
            if size(&plan)? <= budget {
                break;
            }
            (reader.endpoints_max, is_shortened) = (limit, true);
            let shorter = consumers::resolve(&mut reader, &residents)?.plan;
            plan = Plan { bundles: plan.bundles, ..shorter };
        }
        leave_out(&mut plan, budget)?;
    }
    if plan != Plan::default() {
        section::Discovery::write(&mut part.host_config, &plan).map_err(Error::internal)?;
    }
    Ok((part, is_shortened))
}

fn leave_out(plan: &mut Plan, budget: usize) -> Result<()> {
    let mut bytes = size(plan)?;
    while bytes > budget {
        let freed = if let Some((key, entry)) = plan.instances.pop_last() {
            key.len() + size(&entry)?
        } else if let Some((key, entry)) = plan.services.pop_last() {
            key.len() + size(&entry)?
        } else {
            break;
        };
        bytes = bytes.saturating_sub(freed);
    }
    Ok(())
}
