//! `PEND-1`: a pending request is found with or without the index.

use palisade_state::command::FORMAT_MAX;

use super::{GIB, add, bench, demand, node_of};
use crate::{NODES_KIND, pending};

#[test]
fn a_new_node_gets_the_requests_from_before_and_after_the_index_ended() {
    for has_older in [false, true] {
        let bench = bench();
        let mut ids = Vec::from_iter(has_older.then(|| add(&bench, &demand(&bench, "a", 1.0, 1))));
        bench.store.raise_format(FORMAT_MAX).unwrap();
        ids.push(add(&bench, &demand(&bench, "b", 1.0, 1)));
        assert_eq!(bench.view().count(&pending::index()), usize::from(has_older));
        assert!(pending::is_possible(&bench.view(), "default"), "the placer is queued");
        bench.settle();
        assert!(pending::is_possible(&bench.view(), "default"), "it has stored why they wait");
        assert!(!pending::is_possible(&bench.view(), "def"));

        bench.node("n", 4000, 4 * GIB);
        bench.change_node("n", &[NODES_KIND], |_| {});
        bench.settle();
        assert!(ids.iter().all(|id| node_of(&bench, id).as_deref() == Some("n")));
        assert!(!pending::is_possible(&bench.view(), "default"), "no index row is left");
    }
}
