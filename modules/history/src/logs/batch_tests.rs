//! A response with batches has the same output as one without.

use std::sync::Arc;

use futures::{
    TryStreamExt,
    channel::mpsc,
    executor::block_on,
    future::{BoxFuture, join, ready},
    stream,
};
use palisade_contract::{
    NodeId, Result, SessionId, access::NodeHistory, method::ByteStream, node::NodeSession,
    time::rfc3339,
};
use palisade_history_wire::{
    Question,
    logs::{Batch, Item, Span},
};
use palisade_testing::Bench;
use palisade_workloads::known::Known;
use serde_json::{Value, json};

use super::{SearchLogs, merge::Reader, query_of};

/// Each node has 300 lines of two instances, three in a millisecond, and a gap among them.
struct Agents;

impl NodeHistory for Agents {
    fn ask(&self, node: NodeId, question: Vec<u8>) -> BoxFuture<'static, Result<ByteStream>> {
        let Ok(Question::Logs(query)) = serde_json::from_slice(&question) else { panic!() };
        let (mut items, mut batch) = (vec![Item::Count(300)], Batch::default());
        for number in 0..300 {
            let (source, at_ms, stderr) = (number / 7 % 2, number as u64 / 3, number % 5 == 0);
            let line = format!("{node} {number}");
            if number == 100 {
                items.extend(batch.take().map(Item::Lines));
                items.push(Item::Gap { source, at_ms });
            }
            if query.is_batched {
                batch.add_line(source, at_ms, stderr, line);
            } else {
                let data = line.into_bytes().into();
                items.push(Item::Line { source, at_ms, stderr, partial: false, data });
            }
        }
        items.extend(batch.take().map(Item::Lines));
        let lines = items.into_iter().map(|item| Ok(format!("{}\n", json!(item)).into_bytes()));
        Box::pin(ready(Ok(Box::pin(stream::iter(lines)) as ByteStream)))
    }
}

/// The response for four instances on two nodes.
fn search(input: Value) -> Vec<Value> {
    let bench = Bench::new(&[]);
    let nodes = ["n1", "n2"].map(|name| {
        bench.node(name, 4000, 4 << 30);
        bench.nodes.change(name, |node| {
            let id = SessionId::mint(&*bench.context.rt);
            node.session = Some(NodeSession { id, replica: 1, agent_incarnation: String::new() });
        })
    });
    bench.context.provide::<dyn NodeHistory>(Arc::new(Agents)).unwrap();
    let known = |number: usize| -> Known {
        serde_json::from_value(json!({
            "id": format!("in_{number:026}"), "name": format!("web-{number}"), "workload": "web", "tenant": "",
            "workloadId": "wl_00000000000000000000000001", "version": 1, "resources": {},
            "node": nodes[number % 2], "nodeName": "n", "createdAtMs": 0,
        }))
        .unwrap()
    };
    let input: SearchLogs = serde_json::from_value(input).unwrap();
    let (query, (sender, receiver)) = (query_of(&input, 0).unwrap(), mpsc::channel(1));
    let reader = Reader::new(bench.context.clone(), input, query, sender);
    let ((), body) =
        block_on(join(reader.run((1..=4).map(known).collect()), receiver.try_concat()));
    let body = String::from_utf8(body.unwrap()).unwrap();
    body.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
}

fn unbatched(entries: &[Value]) -> Vec<Value> {
    let (mut all, mut instances) = (Vec::new(), Vec::new());
    for entry in entries {
        instances.extend((entry["kind"] == "instance").then_some(entry));
        if entry["kind"] != "lines" {
            all.push(entry.clone());
            continue;
        }
        let spans: Vec<Span> = serde_json::from_value(entry["lines"].clone()).unwrap();
        for (number, at_ms, stderr, text) in spans {
            for line in text.split_terminator('\n') {
                let mut single = instances[number].clone();
                single["kind"] = json!(if stderr { "stderr" } else { "stdout" });
                (single["time"], single["text"]) = (json!(rfc3339(at_ms)), json!(line));
                all.push(single);
            }
        }
    }
    all
}

#[test]
fn batches_keep_the_order_of_all_nodes() {
    let single = search(json!({}));
    assert_eq!(single.len(), 4 + 600 + 2 + 1);
    let batched = search(json!({"batches": true}));
    assert_eq!(batched.len(), 4 + 3 + 2 + 1);
    assert_eq!(unbatched(&batched), single);
}

#[test]
fn a_tail_is_the_same_with_batches() {
    let tail = search(json!({"tail": 10, "batches": true}));
    assert_eq!(tail.len(), 4 + 10 + 1);
    assert_eq!(tail, search(json!({"tail": 10})));
}
