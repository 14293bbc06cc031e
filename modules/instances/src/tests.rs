//! Properties of the transition table.

use palisade_contract::{InstanceId, NodeId, node::InstancePhase};
use proptest::{prelude::*, sample::select};

use crate::{Event, Instance, InstanceData, Loss, Place, Seen, State};

#[derive(Clone, Debug)]
enum Input {
    Assign,
    Report(InstancePhase, u32),
    Event(Event),
}

fn input() -> impl Strategy<Value = Input> {
    use Event::*;
    use InstancePhase::{Exited, Failed, Healthy, Starting, Stopped};
    let events = vec![
        Assign,
        Report,
        SwitchOff,
        SwitchOn,
        Unlist,
        Relist,
        Restart(None),
        Restart(Some(9)),
        Remove { at_ms: None, sent: true },
        Remove { at_ms: Some(9), sent: true },
        EndDelay,
        Finish,
        Lose,
        Spare,
        GiveUp { sent: true },
        Fence { sent: true },
        TakeBack,
    ];
    let phases = select(vec![Starting, Healthy, Failed, Exited, Stopped]);
    prop_oneof![
        1 => Just(Input::Assign),
        2 => (phases, 0..2u32).prop_map(|(phase, pid)| Input::Report(phase, pid)),
        5 => select(events).prop_map(Input::Event),
    ]
}

proptest! {
    #[test]
    fn no_order_of_events_breaks_the_lifecycle(inputs in prop::collection::vec(input(), 1..30)) {
        let id = InstanceId::parse(&format!("in_{}", "0".repeat(26))).unwrap();
        let node = NodeId::parse(&format!("nd_{}", "0".repeat(26))).unwrap();
        let mut now = Instance::from(InstanceData::new(id));
        for input in inputs {
            let before = now.clone();
            match input {
                Input::Assign => now.assign(Place::on(node.clone(), "a".into())),
                Input::Report(phase, pid) => _ = now.observe(Seen { phase, pid, ..Seen::default() }),
                Input::Event(event) => prop_assert!(now.apply(event, 1) || now == before),
            }
            let (old, new) = (before.state, now.state);
            prop_assert_eq!(now.place.is_none(), new == State::Pending || (new.has_finished() && before.place.is_none()));
            prop_assert!(!old.has_finished() || new.has_finished(), "finished work stays finished");
            prop_assert!(old.may_run() || old == State::Pending || !new.may_run());
            prop_assert!(old.is_live() || !new.is_live() || old == State::Lost(Loss::Spared));
            prop_assert!(old.is_assigned() || old == State::Pending || !new.is_assigned());
            prop_assert!(now.is_off || !before.is_off || matches!(input, Input::Event(Event::SwitchOn)));
            prop_assert!(!now.is_off || !now.is_ready());
            prop_assert!(now.generation >= before.generation);
        }
    }
}

#[test]
fn an_instance_that_finishes_is_no_longer_unreachable() {
    let id = InstanceId::parse(&format!("in_{}", "0".repeat(26))).unwrap();
    let mut instance = Instance::from(InstanceData::new(id));
    instance.set_unreachable(true);
    assert!(instance.apply(Event::Finish, 1) && !instance.unreachable);
}
