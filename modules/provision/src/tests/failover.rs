//! `METAL-1` and `PROV-2`: a leader that is replaced in each step repeats no power action and no disk write.

use super::world::{Kills, World};

fn install(kills: Kills, installer_is_late: bool) -> World {
    let world = World::new("");
    if installer_is_late {
        world.faults.borrow_mut().push(("site.identify", "INSTALLER_TIMEOUT"));
    }
    world.start("worker").unwrap();
    world.kills.set(kills);
    assert_eq!(world.finish(), "done", "{kills:?}");
    world
}

#[test]
fn a_change_of_leader_repeats_nothing() {
    for installer_is_late in [false, true] {
        let undisturbed = install(Kills::Never, installer_is_late).effects();
        for kills in [Kills::BeforeCommit, Kills::AfterCommit, Kills::AfterRequest] {
            let world = install(kills, installer_is_late);
            assert_eq!(world.effects(), undisturbed, "{kills:?}");
            let steps = world.killed_in.borrow().len();
            let expected = match kills {
                Kills::AfterRequest => 3 + usize::from(installer_is_late),
                _ => 9,
            };
            assert_eq!(steps, expected, "{kills:?}: {:?}", world.killed_in);
        }
    }
}
