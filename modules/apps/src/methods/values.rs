//! `apps.variableValues`.

use std::collections::BTreeMap;

use palisade_contract::{Check, MethodContext, Problems, Result};
use palisade_state::{Tx, View};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::variables::no_such_variable;
use crate::{
    access,
    project::{
        convert::refuse,
        record::{CURRENT, Record},
        vault::Vault,
    },
    records::AppRow,
};

/// Input of `apps.variableValues`.
#[derive(Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(crate) struct GetAppVariableValues {
    /// The app's name.
    app: String,
    /// The owning tenant. Default: the caller's tenant, or the cluster.
    #[serde(default)]
    tenant: String,
    /// Return only this variable.
    #[serde(default)]
    name: Option<String>,
}

impl Check for GetAppVariableValues {
    fn check(&self, _: &str, problems: &mut Problems) {
        super::check_names(&self.tenant, &self.app, problems);
    }
}

/// The values of an app's variables. Those of its files and secrets are never returned.
#[derive(Serialize, JsonSchema)]
pub(crate) struct AppVariableValues {
    /// By name, with references to other variables expanded.
    values: BTreeMap<String, String>,
    /// All variables in the format of `.env`, with their references. Absent if the request names one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    text: Option<String>,
}

pub(crate) fn get(
    cx: &MethodContext,
    view: &View,
    input: GetAppVariableValues,
) -> Result<AppVariableValues> {
    let mut tx = Tx::new(view.clone());
    let row = AppRow::read_or_new(&mut tx, &input.tenant, &input.app)?;
    access::admit_record(cx, view, &row)?;
    let record = Record::read(&mut tx, &row, CURRENT)?;
    if row.version == 0 && record == Record::default() {
        super::found(None, &row.name)?;
    }

    let texts = Vault::new(&cx.context, view, &row)?.variables(&record)?;
    let templates = record.templates();
    let Some(name) = input.name else {
        let text = palisade_compose::write_variables(&texts, &templates);
        return Ok(AppVariableValues { values: expanded(&texts, &record)?, text: Some(text) });
    };

    let mut values = if templates.contains(&name) { expanded(&texts, &record)? } else { texts };
    let found = values.remove_entry(&name).ok_or_else(|| no_such_variable(&row.name, &name))?;
    Ok(AppVariableValues { values: [found].into(), text: None })
}

fn expanded(texts: &BTreeMap<String, String>, record: &Record) -> Result<BTreeMap<String, String>> {
    palisade_compose::expand_variables(texts, &record.templates())
        .or_else(|refusals| refuse(&refusals).map(|()| BTreeMap::new()))
}
