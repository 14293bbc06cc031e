//! Machines and provider pools that are removed only by force.

use std::{collections::BTreeSet, sync::Arc};

use palisade_contract::{
    Code, Context, Error, Module, NodeId, Principal, Registry, Resource, Result,
    ports::{Access, Credential},
    removal::Removable,
};
use palisade_state::{Table, Tx, View};
use palisade_testing::OpenAccess;
use serde_json::{Value, json};

use super::{cloud, robot};
use crate::records::MACHINES;

/// Allows everything, except that only `user/root` has the actions of a cluster admin.
struct Operators;

impl Access for Operators {
    fn authorize(&self, _: &View, caller: &Principal, action: &str, _: &Resource) -> Result<()> {
        if action.starts_with("compute:cluster:") && caller.name != "user/root" {
            return Err(Error::new(Code::AccessDenied, action.to_owned()));
        }
        Ok(())
    }

    fn authenticate(&self, view: &View, credential: &Credential) -> Result<Principal> {
        OpenAccess.authenticate(view, credential)
    }

    fn roles(&self, view: &View, principal: &Principal, tenant: &str) -> Result<Vec<String>> {
        OpenAccess.roles(view, principal, tenant)
    }

    fn standing(&self, tx: &mut Tx, name: &str) -> Result<Principal> {
        OpenAccess.standing(tx, name)
    }

    fn able(&self, view: &View, action: &str, resource: &Resource) -> Result<Vec<String>> {
        OpenAccess.able(view, action, resource)
    }

    fn makers(&self, tx: &mut Tx, name: &str) -> Result<BTreeSet<String>> {
        OpenAccess.makers(tx, name)
    }
}

#[test]
fn a_machine_whose_node_has_volumes_is_deleted_only_by_force_and_by_a_cluster_admin() {
    const VOLUMES: Table<String, Value> = Table::new("workload_volumes", &[]);
    let world = cloud();
    world.bench.context.ports.access.fill(Arc::new(Operators)).unwrap();
    world.create("m");
    let (key, node) = ("/m".to_owned(), NodeId::mint(&*world.bench.context.rt));
    world.bench.commit(|tx| {
        let mut row = tx.get(&MACHINES, &key)?.unwrap();
        row.node = Some(node.clone());
        tx.put(&MACHINES, &key, &row)?;
        let volume = json!({"id": "v", "tenant": "shop", "name": "db-1.data", "node": node, "createdAtMs": 0});
        Ok(tx.put(&VOLUMES, &"v".to_owned(), &volume)?)
    });
    let remove =
        |force: bool| world.call("machines.remove", json!({"machine": "m", "force": force}));
    let refusal = "machine m holds 1 volume (shop/db-1.data), which would be deleted with it";
    assert_eq!(remove(false).unwrap_err().detail, refusal, "SAFE-3");
    assert_eq!(remove(true).unwrap_err().code, Code::AccessDenied, "UNDO-12");

    let forced = world.bench.request("machines.remove", json!({"machine": "m", "force": true}));
    forced.by(&palisade_testing::admin("user/root")).send().unwrap();
}

#[test]
fn only_a_cluster_admin_deletes_a_machine_with_a_volume_in_its_trash_or_on_the_way_there() {
    for (table, is_reported) in [("volume_disks", true), ("workload_volumes", false)] {
        let world = cloud();
        world.bench.context.ports.access.fill(Arc::new(Operators)).unwrap();
        world.create("m");
        let (key, node) = ("/m".to_owned(), NodeId::mint(&*world.bench.context.rt));
        let mut volume =
            json!({"id": "v", "tenant": "", "name": "db-1.data", "node": node, "createdAtMs": 0});
        if is_reported {
            volume["disk"] = json!({"trashMs": [1, 2]});
        } else {
            volume["deletion"] = json!({});
        }
        world.bench.commit(|tx| {
            let mut row = tx.get(&MACHINES, &key)?.unwrap();
            row.node = Some(node.clone());
            tx.put(&MACHINES, &key, &row)?;
            Ok(tx.put(&Table::<String, Value>::new(table, &[]), &"v".to_owned(), &volume)?)
        });

        let refusal = world.call("machines.remove", json!({"machine": "m"})).unwrap_err();
        assert_eq!(refusal.code, Code::AccessDenied, "UNDO-12: {table}: {refusal:?}");
        let removal = world.bench.request("machines.remove", json!({"machine": "m"}));
        removal.by(&palisade_testing::admin("user/root")).send().unwrap();
    }
}

/// A module with a schedule in every pool.
struct Nightly;

impl Module for Nightly {
    fn name(&self) -> &'static str {
        "nightly"
    }

    fn dependents(&self, _: &Context, _: &mut Tx, _: Removable<'_>) -> Result<BTreeSet<String>> {
        Ok(BTreeSet::from(["schedule/nightly".to_owned()]))
    }

    fn tables(&self) -> Vec<palisade_state::Declared> {
        vec![crate::records::POOLS.declared()]
    }
}

#[test]
fn a_provider_pool_and_the_pool_that_it_feeds_keep_each_other() {
    let mut world = cloud().with_bootstrap();
    world.change_pool(&json!({"autoscale": true}));
    let mut tx = Tx::new(world.bench.view());
    let feeders = world.module.dependents(&world.bench.context, &mut tx, Removable::Pool("p"));
    assert_eq!(Vec::from_iter(feeders.unwrap()), ["provider-pool/p"], "SAFE-7");

    let registry = Registry::new(vec![Arc::new(Nightly)]).unwrap();
    world.bench.context = world.bench.context.clone().with_registry(&registry);
    let remove =
        |force: bool| world.call("providerPools.remove", json!({"name": "p", "force": force}));
    let refusal = "provider pool p is needed by schedule/nightly";
    assert_eq!(remove(false).unwrap_err().detail, refusal, "SAFE-7");
    remove(true).unwrap();
}

#[test]
fn a_dedicated_server_is_given_back_under_its_owners_name() {
    let mut world = robot(1, "AX41");
    world.create("m");
    world.run(60);
    world.on("remove", "m");
    world.run(60);
    assert_eq!(world.api.api().servers[&1]["server_name"], "palisade-used");
}
