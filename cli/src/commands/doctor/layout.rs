//! Fits the output of `doctor` to the terminal. A pipe and `-o wide` get one line for each finding.

use rustix::termios::tcgetwinsize;
use serde_json::Value;

use crate::output::{Format, Table, cell};

/// As wide as the column of severities.
const INDENT: &str = "          ";

/// The number of columns that lines should fit in.
pub(super) fn width(format: Format) -> usize {
    match tcgetwinsize(std::io::stdout()) {
        Ok(size) if size.ws_col > 0 && format == Format::Table => size.ws_col.into(),
        _ => usize::MAX,
    }
}

/// A table if that fits, and otherwise a paragraph for each finding.
pub(super) fn findings(findings: &[Value], width: usize) -> String {
    let cells =
        |finding| ["/severity", "/check", "/message", "/fix"].map(|pointer| cell(finding, pointer));
    let mut table = Table::new(&["SEVERITY", "CHECK", "MESSAGE", "FIX"]);
    for finding in findings {
        table.row(cells(finding).to_vec());
    }
    let table = table.render();
    if table.lines().all(|line| line.chars().count() <= width) {
        return table;
    }

    let mut page = "SEVERITY  CHECK\n".to_owned();
    for [severity, check, message, fix] in findings.iter().map(cells) {
        page.push_str(&wrap(
            &format!("{check}: {message}"),
            [&format!("{severity:<9} "), INDENT],
            width,
        ));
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
    use super::{super::finding, *};

    #[test]
    fn findings_fit_the_terminal_and_commands_stay_whole() {
        let all = [
            finding("cluster", "ok", "passed", ""),
            finding(
                "backup",
                "warning",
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
}
