//! `apps.variableValues`.

use std::collections::{BTreeMap, BTreeSet};

use palisade_compose::FileVariable;
use palisade_contract::{Check, Code, Error, MethodContext, Problems, Result};
use palisade_state::{Tx, View};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::variables::no_such_variable;
use crate::{
    access,
    project::{
        convert::refuse,
        record::{CURRENT, Record},
        variables,
        vault::Vault,
    },
    records::AppRow,
};

/// Input of `apps.variableValues`.
#[derive(Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct GetAppVariableValues {
    /// The app's name.
    pub app: String,
    /// The owning tenant. Default: the caller's tenant, or the cluster.
    #[serde(default)]
    pub tenant: String,
    /// Return only this variable.
    #[serde(default)]
    pub name: Option<String>,
}

impl Check for GetAppVariableValues {
    fn check(&self, _: &str, problems: &mut Problems) {
        super::check_names(&self.tenant, &self.app, problems);
    }
}

/// The values of an app's variables, with those of its deployed files. Its secrets are never returned.
#[derive(Clone, Serialize, Deserialize, JsonSchema)]
pub struct AppVariableValues {
    /// By name, with references to other variables expanded.
    pub values: BTreeMap<String, String>,
    /// All variables in the format of `.env`, with their references. Absent if the request names one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub text: Option<String>,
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

    let vault = Vault::new(&cx.context, view, &row)?;
    let of_files = variables::of_files(&vault, &record)?;
    let (mut texts, mut templates) = variables::texts(&vault, &record, &of_files)?;
    if let Some(name) = input.name {
        if let Some(why) = of_files.get(&name).and_then(|variable| ambiguity(&name, variable)) {
            return Err(Error::new(Code::InvalidState, why)
                .hint(format!("`palisade exec SERVICE -- printenv {name}` prints one service's")));
        }
        let mut values =
            if templates.contains(&name) { expanded(&texts, &templates)? } else { texts };
        let found = values.remove_entry(&name).ok_or_else(|| no_such_variable(&row.name, &name))?;
        return Ok(AppVariableValues { values: [found].into(), text: None });
    }

    let mut values = expanded(&texts, &templates)?;
    let mut comments = String::new();
    for (name, variable) in of_files {
        if let Some(why) = ambiguity(&name, &variable) {
            comments += &format!("# {why}\n");
            values.remove(&name);
            texts.remove(&name);
        } else if let Some(template) = variable.template {
            texts.insert(name.clone(), template);
            templates.insert(name);
        }
    }
    let text = comments + &palisade_compose::write_variables(&texts, &templates);
    Ok(AppVariableValues { values, text: Some(text) })
}

/// Why a variable has no single value.
fn ambiguity(name: &str, variable: &FileVariable) -> Option<String> {
    let rival = variable.rival.as_ref()?;
    Some(format!("{name} has one value in {}, and another in {rival}", variable.file))
}

fn expanded(
    texts: &BTreeMap<String, String>,
    templates: &BTreeSet<String>,
) -> Result<BTreeMap<String, String>> {
    palisade_compose::expand_variables(texts, templates)
        .or_else(|refusals| refuse(&refusals).map(|()| BTreeMap::new()))
}
