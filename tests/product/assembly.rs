//! The built-in modules fit together, and the documents generated from them are the committed ones.

use std::sync::Arc;

use futures::future::BoxFuture;
use palisade_contract::{
    Context, Extension, Module,
    audit::{AuditBatch, AuditSink},
};
use palisade_test_support::root;
use schemars::generate::SchemaSettings;

use crate::world::{assembled, assembled_with};

#[test]
fn the_openapi_document_is_the_committed_one() {
    let assembled = assembled();
    let document = palisade_api::openapi::document(&assembled.registry);
    let text = serde_json::to_string_pretty(&document).unwrap() + "\n";
    let path = &root().join("api/server/openapi.json");
    if std::env::var_os("UPDATE_GOLDEN").is_some() {
        std::fs::write(path, &text).unwrap();
    }
    let committed = std::fs::read_to_string(path).unwrap_or_default();
    assert!(
        committed == text,
        "api/server/openapi.json has drifted: look at the difference, then run this test with UPDATE_GOLDEN=1"
    );
}

/// The document describes how types are read. A generated client fails on a response that lacks a required field.
#[test]
fn no_response_omits_a_field_that_the_document_requires() {
    let methods = assembled().registry.methods();
    let required = |settings: SchemaSettings| {
        let mut generator = settings.into_generator();
        for (method, _) in &methods {
            (method.output)(&mut generator);
        }
        let mut fields = std::collections::BTreeSet::new();
        for (name, schema) in generator.definitions() {
            let own = schema["required"].as_array().into_iter().flatten();
            fields.extend(own.map(|field| format!("{name}: {field}")));
        }
        fields
    };
    let promised = required(SchemaSettings::draft2020_12());
    let sent = required(SchemaSettings::draft2020_12().for_serialize());
    assert!(!promised.is_empty());
    assert_eq!(Vec::from_iter(promised.difference(&sent)), Vec::<&String>::new());
}

/// `EXEMPT-1`: a spec that is stored without passing `exemptions::admit` would run as root.
#[test]
fn each_method_that_takes_a_task_is_known_to_admit_its_exemptions() {
    let mut takers = Vec::new();
    for (method, _) in assembled().registry.methods() {
        let mut generator = SchemaSettings::draft2020_12().into_generator();
        (method.input)(&mut generator);
        if generator.definitions().contains_key("TaskSpec") {
            takers.push(method.full_name());
        }
    }
    takers.sort();

    let admitting = [
        "apps.pull",
        "apps.run",
        "apps.up",
        "jobs.run",
        "schedules.apply",
        "workloads.apply",
        "workloads.deploy",
    ];
    assert_eq!(takers, admitting, "a new one must call `palisade_workloads::exemptions::admit`");
}

#[test]
fn the_method_table_is_the_committed_one() {
    let registry = assembled().registry;
    let text = palisade_api::methods::table(&registry);
    let path = &root().join("api/server/methods.txt");
    if std::env::var_os("UPDATE_GOLDEN").is_some() {
        std::fs::write(path, &text).unwrap();
    }
    let committed = std::fs::read_to_string(path).unwrap();
    assert!(
        committed == text,
        "api/server/methods.txt has drifted: look at who may do what now, then run this test with UPDATE_GOLDEN=1"
    );
}

#[test]
fn built_in_modules_are_in_their_order() {
    let registry = assembled().registry;
    let mut names: Vec<&str> = registry.modules().iter().map(|module| module.name()).collect();
    let mut order = palisade_builtin::ORDER.to_vec();
    names.retain(|name| order.contains(name));
    order.retain(|name| names.contains(name));
    assert_eq!(names, order);
}

/// The tables that the sources below a directory make.
fn tables_below(dir: &std::path::Path, found: &mut Vec<String>) {
    for path in std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()) {
        let is_skipped =
            ["tests", "target", "node_modules"].iter().any(|name| path.ends_with(name));
        if path.is_dir() && !is_skipped {
            tables_below(&path, found);
        } else if path.extension().is_some_and(|ext| ext == "rs") && !path.ends_with("tests.rs") {
            let text = std::fs::read_to_string(&path).unwrap();
            let text = text.split("#[cfg(test)]\nmod tests {").next().unwrap();
            // One without a literal name reads the rows of another table.
            let is_named = |made: &&str| made.trim_start().starts_with('"');
            let text = text.replace("> =\n    Table::new(", "> = Table::new(");
            for made in text.split("> = Table::new(").skip(1).filter(is_named) {
                found.push(made.split('"').nth(1).unwrap().to_owned());
            }
        }
    }
}

/// A module with an audit sink: with it comes the one that fills sinks.
struct Sinking;

impl AuditSink for Sinking {
    fn deliver<'a>(
        &'a self,
        _: &'a Context,
        _: &'a AuditBatch,
    ) -> BoxFuture<'a, palisade_contract::Result<()>> {
        Box::pin(std::future::ready(Ok(())))
    }
}

impl Module for Sinking {
    fn name(&self) -> &'static str {
        "sinking"
    }

    fn extensions(&self) -> Vec<Extension> {
        vec![Extension::audit_sink("drain", "1", Arc::new(Self))]
    }
}

#[test]
fn where_a_module_has_an_audit_sink_there_is_one_that_fills_them() {
    let registry = assembled_with(Arc::new(Sinking)).registry;
    let names: Vec<&str> = registry.modules().iter().map(|module| module.name()).collect();
    assert_eq!(names[names.len() - 2..], ["audit-sinks", "sinking"], "ORDER-1");
    let bare = assembled().registry;
    assert!(bare.modules().iter().all(|module| module.name() != "audit-sinks"));
}

#[test]
fn every_table_of_the_sources_is_declared() {
    let registry = assembled_with(Arc::new(Sinking)).registry;
    let root = root();
    let mut found = vec![];
    for rooms in ["modules", "scheduler/src", "api", "libraries", "src"] {
        tables_below(&root.join(rooms), &mut found);
    }
    found.sort();
    let declared: Vec<&str> = registry.tables().iter().copied().collect();
    assert_eq!(found, declared, "made in the sources, and declared by modules");
}
