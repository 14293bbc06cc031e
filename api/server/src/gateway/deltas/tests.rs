use palisade_contract::{
    InstanceId,
    node::{InstanceSpec, RestartMode, Wanted},
};
use proptest::prelude::*;
use serde_json::json;
use tonic_prost::prost::Message;

use super::*;

/// A spec with one instance for each variant but 0. Variant 0 of the plan or the telemetry is none.
fn record(generation: u64, variants: &[u8], plan: u8, telemetry: u8) -> NodeSpecRecord {
    let hash = format!("{generation:02x}");
    let mut record = NodeSpecRecord { generation, hash, ..NodeSpecRecord::default() };
    let node = &mut record.spec;
    for (number, variant) in variants.iter().enumerate().filter(|(_, variant)| **variant > 0) {
        let id = InstanceId::parse(&format!("in_{number:026}")).unwrap();
        let wanted = if *variant == 2 { Wanted::Offline } else { Wanted::Up };
        let spec = convert::tests::spec(None, wanted, RestartMode::Always);
        if *variant == 3 {
            let options = json!({"companions": [{"name": "first"}, {"name": "second"}]});
            node.instance_options.insert(id.clone(), serde_json::from_value(options).unwrap());
        }
        if *variant == 4 {
            node.devices.insert(id.to_string(), json!({"cpus": "0,1"}));
        }
        node.instances.insert(id.clone(), InstanceSpec { id, ..spec });
    }
    let text = |variant: u8| (variant > 0).then(|| json!(variant.to_string().repeat(1000)));
    node.host_config.extend(text(plan).map(|text| (palisade_node_config::KEY.to_owned(), text)));
    node.telemetry.extend(text(telemetry).map(|text| ("key".to_owned(), text)));
    record
}

proptest! {
    /// `SPEC-5`
    #[test]
    fn each_delta_gives_the_whole_spec(
        specs in prop::collection::vec((prop::collection::vec(0..5u8, 0..8), 0..3u8, 0..3u8), 2..6),
    ) {
        let (mut deltas, mut base) = (Deltas::default(), None);
        for (generation, (variants, plan, telemetry)) in (1..).zip(specs) {
            let record = record(generation, &variants, plan, telemetry);
            let mut spec = deltas.message(&record);
            let delta = SpecDelta::of(&spec).unwrap();
            prop_assert_eq!(delta.is_some(), base.is_some(), "only the first spec is whole");
            if let Some((delta, base)) = delta.zip(base.take()) {
                prop_assert!(delta.is_against(&base));
                spec = delta.apply(base, spec).unwrap();
            }
            prop_assert_eq!(&spec, &convert::spec_to_wire(&record));
            base = Some(spec);
        }
    }
}

#[test]
fn the_size_of_a_delta_follows_the_change() {
    let (mut deltas, mut variants) = (Deltas::default(), [1; 2000]);
    let whole = deltas.message(&record(1, &variants, 1, 1)).encoded_len();
    (variants[500], variants[1500]) = (2, 0);
    let delta = deltas.message(&record(2, &variants, 1, 1));
    let bytes = delta.encoded_len();
    println!("{whole} bytes whole, {bytes} as a delta");
    assert_eq!(delta.instances.len(), 1);
    assert!(bytes < 300 && whole > 300_000, "{bytes} of {whole}");
    let kept = deltas.last.unwrap().instances;
    assert_eq!(kept.capacity() * size_of_val(&kept[0]), 1999 * 20);
}
