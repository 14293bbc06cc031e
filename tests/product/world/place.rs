//! A world with the things of two tenants.

use super::{INTRUDER, Things, VICTIM, World};

pub struct Place {
    pub world: World,
    pub victim: Things,
    pub intruder: Things,
}

/// A world with two tenants' things in it.
pub fn furnished() -> World {
    place().world
}

pub fn place() -> Place {
    let mut world = World::new();
    world.node("shared-1", "");
    let victim = world.tenant(VICTIM, "vault-1", "ledger");
    let intruder = world.tenant(INTRUDER, "attic-1", "web");
    Place { world, victim, intruder }
}
