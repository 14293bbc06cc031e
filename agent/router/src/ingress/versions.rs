//! Chooses between the versions of a route. During a rollout, each version's settings go with its own instances.

use std::sync::Arc;

use palisade_node_config::ingress as plan;

use super::table::Route;

impl Route {
    /// This version of the route and its others.
    pub(super) fn versions(self: &Arc<Self>) -> impl Iterator<Item = &Arc<Self>> + Clone {
        std::iter::once(self).chain(&self.others)
    }

    /// The version for a request: among those that suit it best, by the weights of the targets that are not avoided.
    pub(super) fn choose<R: Ord>(self: &Arc<Self>, suits: impl Fn(&Self) -> R) -> Arc<Self> {
        if self.others.is_empty() {
            return self.clone();
        }
        let rank = |route: &Arc<Self>| {
            let weight = route.balancer.usable_weight();
            ((weight > 0, suits(route)), weight, route.clone())
        };
        let all: Vec<_> = self.versions().map(rank).collect();
        let best = all.iter().map(|(rank, ..)| rank).max();
        let (mut total, mut chosen) = (0, self);
        for (_, weight, route) in all.iter().filter(|it| Some(&it.0) == best && it.1 > 0) {
            total += weight;
            if rand::random_range(0..total) < *weight {
                chosen = route;
            }
        }
        chosen.clone()
    }

    /// Where a request continues if `current` has replaced this route meanwhile. It was checked and rewritten under these
    /// settings, so it must not go to the instances of other settings.
    pub(super) fn continued_in<'a>(&'a self, current: &'a Arc<Self>) -> &'a Self {
        let settings = |route: &Self| -> plan::Route {
            let mut spec = route.spec.clone();
            spec.port.clear();
            spec
        };
        let own = settings(self);
        current
            .versions()
            .find(|it| settings(it) == own && it.stats.tenant == self.stats.tenant)
            .map_or(self, |it| &**it)
    }
}
