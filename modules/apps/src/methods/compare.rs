//! `apps.compare`.

use palisade_contract::{
    Check, Code, Error, MethodContext, Problems, Result, uploads::TransferTarget,
};
use palisade_inventory::NodeQuestions;
use palisade_node_config::{uploads::hex_of, volumes::Transfer};
use palisade_state::View;
use schemars::JsonSchema;
use serde::Deserialize;

use crate::records::{APPS, scoped};

/// Input of `apps.compare`.
#[derive(Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(crate) struct CompareDirectory {
    /// The app's name.
    app: String,
    /// The owning tenant. Default: the caller's tenant, or the cluster.
    #[serde(default)]
    tenant: String,
    /// The full name of one of its volumes.
    volume: String,
    /// The volume's `seed` in the app's document, if it has one.
    #[serde(default)]
    seed: String,
}

impl Check for CompareDirectory {
    fn check(&self, _: &str, problems: &mut Problems) {
        if !self.seed.is_empty() && hex_of(&self.seed).is_none() {
            problems.add("/seed", "must be sha256: and 64 hexadecimal digits");
        }
    }
}

pub(crate) fn compare(
    cx: &MethodContext,
    view: &View,
    input: CompareDirectory,
) -> Result<TransferTarget> {
    let CompareDirectory { app, tenant, volume: name, seed } = input;
    let row = super::found(APPS.get(view, &scoped(&tenant, &app))?, &app)?.value;
    let volume = row.volumes(&cx.context, view)?.into_iter().find(|volume| volume.name == name);
    let volume = volume.ok_or_else(|| Error::not_found("volume", &name))?;

    let home = &volume.node_name;
    let node = cx.context.ports.nodes.get()?.find(view, home)?;
    let Some(node) = node.filter(NodeQuestions::can_be_asked) else {
        let detail = format!("volume {name} is on {home}, whose agent is not connected");
        return Err(Error::new(Code::InvalidState, detail).hint("try again when the node is back"));
    };

    Ok(TransferTarget::new(
        node.id,
        Transfer::Compare { volume: volume.id, tenant, seed }.to_string(),
    ))
}
