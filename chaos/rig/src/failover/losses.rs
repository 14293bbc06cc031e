//! Which acknowledged writes a volume may lack.

use std::{collections::BTreeSet, time::Duration};

use anyhow::{Result, bail, ensure};
use palisade_chaos_common::history::Micros;

use crate::ingress::judge::Check;

pub(super) const NO_GAPS: Check =
    ("gaps", "a volume lacks only the last writes before its own machine lost power");
/// The default of `maxLag`.
pub(crate) const LAG_MAX: Duration = Duration::from_secs(60);

/// A write that the site has acknowledged.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Write {
    pub number: u64,
    pub sent: Micros,
    pub acknowledged: Micros,
}

/// What one cut has taken from a volume.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Loss {
    pub numbers: BTreeSet<u64>,
    /// From the first of them to the cut.
    pub span: Duration,
}

/// The writes that earlier cuts have taken from a volume.
#[derive(Default)]
pub(super) struct Losses(BTreeSet<u64>);

impl Losses {
    /// Compares the writes with what the volume has. `cut` is when its machine lost power, if it has since the last call.
    pub(crate) fn judge(
        &mut self,
        writes: &[Write],
        present: &BTreeSet<u64>,
        cut: Option<Micros>,
    ) -> Result<Loss> {
        if let Some(number) = self.0.intersection(present).next() {
            bail!("write {number} was lost and is back, so an abandoned copy serves");
        }

        let mut loss = Loss::default();
        for write in writes.iter().filter(|write| !self.0.contains(&write.number)) {
            let number = write.number;
            if present.contains(&number) {
                if let Some(lost) = loss.numbers.first()
                    && cut.is_some_and(|cut| write.acknowledged <= cut)
                {
                    bail!("write {lost} is missing, but the later write {number} is there");
                }
                continue;
            }

            let Some(cut) = cut.filter(|cut| write.sent <= *cut) else {
                bail!("write {number} is missing, and no power cut explains that");
            };
            loss.numbers.insert(number);
            loss.span =
                loss.span.max(Duration::from_micros(cut.saturating_sub(write.acknowledged)));
        }
        ensure!(loss.span <= LAG_MAX, "a copy that lagged by {:?} was promoted", loss.span);

        self.0.extend(&loss.numbers);
        Ok(loss)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Micros = 1_000_000;

    /// Of 100 writes, number N is acknowledged at second N.
    fn judge(losses: &mut Losses, missing: &[u64], cut_second: Option<u64>) -> Result<Loss> {
        let write = |number: u64| Write {
            number,
            sent: number * SECOND - 1,
            acknowledged: number * SECOND,
        };
        let writes: Vec<Write> = (1..=100).map(write).collect();
        let present: BTreeSet<u64> = (1..=100).filter(|number| !missing.contains(number)).collect();
        losses.judge(&writes, &present, cut_second.map(|second| second * SECOND))
    }

    #[test]
    fn the_last_writes_before_a_cut_count_once_and_stay_lost() {
        let mut losses = Losses::default();
        let loss = judge(&mut losses, &[8, 9, 10], Some(10)).unwrap();
        assert_eq!(loss, Loss { numbers: [8, 9, 10].into(), span: Duration::from_secs(2) });
        assert_eq!(judge(&mut losses, &[8, 9, 10], None).unwrap(), Loss::default());
        assert!(judge(&mut losses, &[], None).is_err());
    }

    #[test]
    fn any_other_loss_is_a_violation() {
        let error = |missing: &[u64], cut: Option<u64>| {
            judge(&mut Losses::default(), missing, cut).unwrap_err().to_string()
        };
        assert!(error(&[8, 10], Some(10)).contains("the later write 9"));
        assert!(error(&[10, 11], Some(10)).contains("write 11 is missing"));
        assert!(error(&[100], None).contains("no power cut"));
        assert!(error(&Vec::from_iter(9..=70), Some(70)).contains("lagged by 61s"));
    }
}
