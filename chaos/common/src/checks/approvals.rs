//! `approvals`: what is held is not done until it is approved, and then it is.

use super::{Verdict, json};
use crate::history::{Deployed, History};

/// Its id.
pub(super) const ID: &str = "approvals";

fn wrong(one: &Deployed) -> Option<&'static str> {
    let claims = [
        (one.asked == "held", "its removal did not require approval"),
        (
            one.count_while_held == Some(3),
            "it lost its scale while its removal was pending approval",
        ),
        (one.approved == "released", "approving its removal had no effect"),
        (one.is_gone, "it still exists"),
    ];
    claims.into_iter().find(|(holds, _)| !holds).map(|(_, what)| what)
}

/// See the module documentation.
pub(super) fn judge(history: &History) -> Verdict {
    let mut verdict = Verdict { subjects: history.deployed.len() as u64, ..Verdict::default() };
    for one in &history.deployed {
        if let Some(why) = &one.broke_off {
            verdict.undecided.push(format!("workload {}: {why}", one.name));
        } else if let Some(what) = wrong(one) {
            verdict.add(ID, format!("workload {}: {what}", one.name), vec![json(one)]);
        }
    }
    verdict
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_done_too_early_or_never_is_found() {
        let found = |plant: fn(&mut Deployed)| {
            let (asked, approved) = ("held".to_owned(), "released".to_owned());
            let mut one = Deployed {
                asked,
                approved,
                count_while_held: Some(3),
                is_gone: true,
                ..Deployed::default()
            };
            plant(&mut one);
            let verdict = judge(&History { deployed: vec![one], ..History::default() });
            (verdict.violations.len(), verdict.undecided.len())
        };
        assert_eq!(found(|_| {}), (0, 0));
        assert_eq!(found(|one| one.asked.clear()), (1, 0));
        assert_eq!(found(|one| one.count_while_held = None), (1, 0));
        assert_eq!(found(|one| one.approved = "held".to_owned()), (1, 0));
        assert_eq!(found(|one| one.is_gone = false), (1, 0));
        assert_eq!(found(|one| one.broke_off = Some(String::new())), (0, 1));
    }
}
