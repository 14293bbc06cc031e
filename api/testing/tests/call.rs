//! Calls of each kind of handler. The tests of iam and quorum cover authorization, tenants and approvals.
#![cfg(test)]

use futures::{FutureExt as _, StreamExt as _, executor::block_on_stream, future::ready, stream};
use palisade_contract::{Code, Method, MethodContext, Module, Nothing, Principal};
use palisade_state::{Declared, Table, Tx, View};
use palisade_testing::{Bench, Outcome};
use serde_json::json;

const COUNTS: Table<String, u64> = Table::new("counts", &[]);

struct Counter;

impl Module for Counter {
    fn name(&self) -> &'static str {
        "counter"
    }

    fn tables(&self) -> Vec<Declared> {
        vec![COUNTS.declared()]
    }

    fn methods(&self) -> Vec<Method> {
        let action = "compute:counter:use";
        let get = |_: &MethodContext, view: &View, _: Nothing| {
            Ok(COUNTS.get(view, &"n".to_owned())?.map_or(0, |row| row.value))
        };
        let add = |cx: &MethodContext, tx: &mut Tx, _: Nothing| {
            let row = tx.get_versioned(&COUNTS, &"n".to_owned())?;
            cx.check_if_match(row.as_ref().map_or(0, |row| row.stamp.modified_rev))?;
            let count = row.map_or(0, |row| row.value) + 1;
            tx.put(&COUNTS, &"n".to_owned(), &count)?;
            Ok(count)
        };
        vec![
            Method::query("counter", "get", action, get),
            Method::mutation("counter", "add", action, add),
            Method::read("counter", "caller", action, |cx, _, _: Nothing| {
                ready(Ok(cx.principal.name)).boxed()
            }),
            Method::action("counter", "act", action, |cx, _: Nothing| {
                ready(Ok(cx.dry_run)).boxed()
            }),
            Method::stream("counter", "log", action, |_, _, _: Nothing| {
                ready(Ok(stream::iter([Ok(b"line".to_vec())]).boxed())).boxed()
            }),
        ]
    }
}

#[test]
fn a_mutation_is_committed_unless_it_is_a_dry_run_invalid_or_stale() {
    let bench = Bench::new(&[&Counter]);
    let add = || bench.request("counter.add", json!({}));
    assert_eq!(add().if_match(0).send().unwrap(), 1);
    assert_eq!(add().dry_run(true).send().unwrap(), 2);
    assert_eq!(add().if_match(0).send().unwrap_err().code, Code::PreconditionFailed);
    assert_eq!(bench.call("counter.add", json!({"by": 2})).unwrap_err().code, Code::InvalidInput);
    assert_eq!(bench.call("counter.get", json!({})).unwrap(), 1);
    assert_eq!(add().send_or_hold().unwrap(), Outcome::Done(json!(2)));
    assert_eq!(bench.call("counter.get", json!({})).unwrap(), 2);
}

#[test]
fn only_the_first_of_two_racing_transactions_is_applied() {
    let bench = Bench::new(&[&Counter]);
    let add = || bench.request("counter.add", json!({})).transaction().unwrap().build().unwrap();
    let (first, second) = (add(), add());
    assert!(bench.store.apply(first.into()).unwrap().is_applied());
    assert!(!bench.store.apply(second.into()).unwrap().is_applied());
}

#[test]
fn reads_actions_and_streams_can_be_called() {
    let bench = Bench::new(&[&Counter]);
    let bob = Principal { name: "user/bob".into(), roles: vec![], tenant: "acme".into() };
    assert_eq!(bench.call("counter.caller", json!({})).unwrap(), "user/ada");
    assert_eq!(bench.request("counter.caller", json!({})).by(&bob).send().unwrap(), "user/bob");
    assert_eq!(bench.request("counter.act", json!({})).dry_run(true).send().unwrap(), true);
    let log = bench.request("counter.log", json!({})).stream().unwrap();
    assert_eq!(block_on_stream(log).map(Result::unwrap).collect::<Vec<_>>(), [b"line"]);
}

#[test]
#[should_panic(
    expected = "there is no method counter.ad; the methods are: counter.get, counter.add"
)]
fn an_unknown_method_lists_the_known_ones() {
    let _call = Bench::new(&[&Counter]).request("counter.ad", json!({}));
}
