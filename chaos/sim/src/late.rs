//! A fault that targets reads: a deposed leader receives delayed responses from its former
//! followers.

use std::{sync::Arc, time::Duration};

use futures::FutureExt;
use palisade_state::{
    Store,
    command::{Kind, Tick},
};

use super::{runtime::world_sleep, world::World};

/// Longer than a message takes on a healthy network.
const STEP: Duration = Duration::from_millis(5);

/// Commits an entry through a replica and returns its index.
async fn commit(world: Arc<World>, id: u64) -> Option<u64> {
    let asked = world.ask(id, |replica| {
        async move { replica.propose(Kind::Tick(Tick {}).into()).await }.boxed()
    });
    Some(asked.await?.ok()?.revision)
}

/// Checks `L3` with a read that starts now. Clients rarely read at this moment, because they are
/// waiting for the isolated leader.
async fn read(world: Arc<World>, id: u64, acknowledged: u64) {
    let asked = world.ask(id, |replica| async move { replica.linearizable().await }.boxed());
    if let Some(Ok(view)) = asked.await
        && view.applied().index < acknowledged
    {
        let at = view.applied().index;
        world.eyes.breach(
            "L3",
            format!("replica {id} reads at {at} after entry {acknowledged} was acknowledged"),
        );
    }
}

pub(super) async fn replies(world: Arc<World>) {
    let Some(leader) = world.leader() else { return };
    let mut others: Vec<u64> = world.ids().into_iter().filter(|id| *id != leader).collect();
    let Some(&other) = others.first() else { return };
    world.nodes.tell(|| format!("replies to leader {leader} are held until another leads"));
    others.iter().for_each(|id| world.net.cut(*id, leader));
    world.nodes.spawn(0, commit(world.clone(), leader).map(drop).boxed());
    world_sleep(STEP).await;
    others.iter().for_each(|id| world.net.cut(leader, *id));
    if let Some(acknowledged) = commit(world.clone(), other).await {
        world.nodes.spawn(0, read(world.clone(), leader, acknowledged).boxed());
    }
    // Heal the link from the successor last, because its messages reveal the new term.
    others.sort_by_key(|id| {
        world
            .running(*id)
            .is_some_and(|(life, replica)| world.nodes.within(life, || replica.is_leader()))
    });
    for id in &others {
        world_sleep(STEP).await;
        world.net.mend(*id, leader);
    }
    world_sleep(STEP).await;
    others.iter().for_each(|id| world.net.mend(leader, *id));
}
