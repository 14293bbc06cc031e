//! Fits the output of `doctor` to the terminal. A pipe and `-o wide` get one line for each finding.

use palisade_contract::doctor::{Check, SERVERS_DOWN};
use rustix::termios::tcgetwinsize;

use super::{Found, PASSED};
use crate::output::{Format, Table, cell, shown, visible};

/// As wide as the column of severities.
const INDENT: &str = "          ";

/// The number of columns that lines should fit in.
pub(super) fn width(format: Format) -> usize {
    match tcgetwinsize(std::io::stdout()) {
        Ok(size) if size.ws_col > 0 && format == Format::Table => size.ws_col.into(),
        _ => usize::MAX,
    }
}

/// The cause of the findings if they have one, and then the others.
pub(super) fn findings(findings: &[Found], width: usize) -> String {
    let Some(cause) = findings.iter().find(|finding| finding.check == SERVERS_DOWN) else {
        return list(findings, width);
    };
    let others = findings.iter().filter(|one| one.value != cause.value).cloned();
    let (consequences, others): (Vec<Found>, Vec<Found>) = others.partition(is_consequence);

    let mut page = headline(cause, "", width);
    if !consequences.is_empty() {
        page.push_str("  That can explain:\n");
        page.extend(consequences.iter().map(|one| headline(one, "    ", width)));
    }
    page.push_str("  What to do, in this order:\n");
    for (number, step) in (1..).zip(cause.fix.lines()) {
        page.push_str(&wrap(&visible(step), [&format!("    {number}. "), "       "], width));
    }
    if !others.is_empty() {
        page.push_str(&format!("\n{}", list(&others, width)));
    }
    page
}

/// The fix of a consequence is left out, because it would treat a symptom, and can do harm at the wrong moment.
fn is_consequence(finding: &Found) -> bool {
    let check = Check::named(&finding.check);
    severity(finding) != PASSED && check.is_some_and(|check| check.is_consequence)
}

fn severity(finding: &Found) -> String {
    cell(&finding.body, "/severity")
}

fn cells(finding: &Found) -> [String; 4] {
    [severity(finding), shown(&finding.check), shown(&finding.message), shown(&finding.fix)]
}

/// A finding without its fix.
fn headline(finding: &Found, indent: &str, width: usize) -> String {
    let [severity, check, message, _] = cells(finding);
    let prefixes = [format!("{indent}{severity:<9} "), format!("{indent}{INDENT}")];
    wrap(&format!("{check}: {message}"), [&prefixes[0], &prefixes[1]], width)
}

/// A table if that fits, and otherwise a paragraph for each finding.
fn list(findings: &[Found], width: usize) -> String {
    let mut table = Table::new(&["SEVERITY", "CHECK", "MESSAGE", "FIX"]);
    for finding in findings {
        table.row(cells(finding).to_vec());
    }
    let table = table.render();
    if table.lines().all(|line| line.chars().count() <= width) {
        return table;
    }

    let mut page = "SEVERITY  CHECK\n".to_owned();
    for finding in findings {
        page.push_str(&headline(finding, "", width));
        let fix = shown(&finding.fix);
        if fix != "-" {
            page.push_str(&wrap(&format!("fix: {fix}"), [INDENT, INDENT], width));
        }
    }
    page
}

/// Breaks a text into lines, with one prefix for the first and another for the rest.
pub(super) fn wrap(text: &str, [first, rest]: [&str; 2], width: usize) -> String {
    // A command in backticks stays on one line, so that it can be copied.
    let mut is_code = false;
    let mut words = text.split(|letter| {
        is_code ^= letter == '`';
        letter == ' ' && !is_code
    });

    let mut page = String::new();
    let mut line = format!("{first}{}", words.next().unwrap_or_default());
    for word in words {
        if line.chars().count() + word.chars().count() < width {
            line.push(' ');
        } else {
            page.push_str(&format!("{line}\n"));
            rest.clone_into(&mut line);
        }
        line.push_str(word);
    }
    format!("{page}{line}\n")
}

#[cfg(test)]
mod tests {
    use palisade_contract::Severity;

    use super::{
        super::{finding, passed},
        *,
    };

    #[test]
    fn findings_fit_the_terminal_and_commands_stay_whole() {
        let all = [
            passed("cluster", "passed"),
            finding(
                "backup",
                Severity::Warning,
                "the volumes of shop have no backup",
                "make one with `palisade volume backup`",
            ),
        ];
        insta::assert_snapshot!(findings(&all, 40), @r"
        SEVERITY  CHECK
        ok        cluster: passed
        warning   backup: the volumes of shop
                  have no backup
                  fix: make one with
                  `palisade volume backup`
        ");
        assert_eq!(findings(&all, usize::MAX).lines().count(), 3);
    }

    #[test]
    fn a_cause_comes_first_and_its_steps_replace_the_fixes_of_its_consequences() {
        let all = [
            passed("replica a:7401", "ready"),
            finding("replica b:7401", Severity::Error, "no response", "start it"),
            finding("volumes.backup-late", Severity::Warning, "shop_db", "back it up"),
            finding("nodes.disk-low", Severity::Warning, "node a", "enlarge it"),
            finding(SERVERS_DOWN, Severity::Error, "server b is down", "Check it.\nReplace it."),
        ];
        insta::assert_snapshot!(findings(&all, usize::MAX), @r"
        error     servers.down: server b is down
          That can explain:
            error     replica b:7401: no response
            warning   volumes.backup-late: shop_db
          What to do, in this order:
            1. Check it.
            2. Replace it.

        SEVERITY  CHECK           MESSAGE  FIX
        ok        replica a:7401  ready    -
        warning   nodes.disk-low  node a   enlarge it
        ");
    }
}
