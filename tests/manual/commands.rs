//! Every `palisade` command in the manual is one that the CLI accepts.
//!
//! A command in a code block must parse completely. One in prose, or with `…` or a shell variable in it, may lack
//! arguments and have placeholders for values, but its subcommands and flags must exist.

use clap::error::ErrorKind;

use super::markdown::{Block, Page, pages};

/// Words after which a new command starts.
const SEPARATORS: [&str; 6] = ["|", "&&", "||", ";", "sudo", "$("];

/// The command lines of a block. In a transcript these are the lines with a prompt.
fn command_lines(block: &Block) -> Vec<String> {
    let language = block.info.split(' ').next().unwrap_or_default();
    if !matches!(language, "" | "sh" | "bash" | "shell" | "console" | "text") {
        return Vec::new();
    }
    let text = block.text.replace("\\\n", " ");
    let prompted: Vec<String> =
        text.lines().filter_map(|line| line.strip_prefix("$ ")).map(str::to_owned).collect();
    if prompted.is_empty() { text.lines().map(str::to_owned).collect() } else { prompted }
}

/// The `palisade` commands in a line of shell, without redirections.
fn invocations(line: &str) -> Vec<Vec<String>> {
    let line = line.replace("$(palisade ", " $( palisade ");
    let words = shlex::split(&line).unwrap_or_else(|| line.split(' ').map(Into::into).collect());
    let commands = words.split(|word| SEPARATORS.contains(&word.as_str()));
    let is_redirection = |word: &str| word == "&" || word.starts_with(['<', '>', '…', '[']);
    let is_assignment =
        |word: &&String| word.split_once('=').is_some_and(|(name, _)| !name.contains('-'));
    let arguments = |command: &[String]| {
        let rest = command.iter().skip_while(is_assignment);
        let ends = |word: &&String| is_redirection(word) || word.starts_with("2>");
        rest.take_while(|word| !ends(word))
            .map(|word| word.trim_end_matches(')').to_owned())
            .collect()
    };
    let is_ours = |words: &Vec<String>| words.first().is_some_and(|first| first == "palisade");
    commands.map(arguments).filter(is_ours).collect()
}

fn rejected(cli: &mut clap::Command, page: &Page) -> (usize, Vec<String>) {
    let in_blocks = page.blocks.iter().flat_map(|block| {
        command_lines(block).into_iter().map(|line| (block.line, !line.contains(['…', '$']), line))
    });
    let in_prose = page.spans().into_iter().filter(|(_, is_code, _)| *is_code);
    let (mut count, mut problems) = (0, Vec::new());
    for (number, is_complete, line) in
        in_blocks.chain(in_prose.map(|(at, _, text)| (at, false, text)))
    {
        for words in invocations(&line) {
            count += 1;
            let Err(error) = cli.try_get_matches_from_mut(&words) else { continue };
            let is_wrong = match error.kind() {
                ErrorKind::DisplayHelp | ErrorKind::DisplayVersion => false,
                ErrorKind::UnknownArgument | ErrorKind::InvalidSubcommand => true,
                // The reader has the files that an example names.
                _ => is_complete && !error.to_string().contains("cannot read the file"),
            };
            if is_wrong {
                let reason = error.to_string().lines().next().unwrap_or_default().to_owned();
                problems.push(format!("{}:{number}: `{}`: {reason}", page.path, words.join(" ")));
            }
        }
    }
    (count, problems)
}

#[test]
fn every_command_parses() {
    let mut cli = palisade::Builder::new().command();
    let results: Vec<_> = pages().iter().map(|page| rejected(&mut cli, page)).collect();
    let problems: Vec<&String> = results.iter().flat_map(|(_, problems)| problems).collect();
    assert!(problems.is_empty(), "{problems:#?}");
    assert!(
        results.iter().map(|(count, _)| count).sum::<usize>() > 200,
        "too few commands were found"
    );
}

#[test]
fn a_wrong_command_is_reported() {
    let mut cli = palisade::Builder::new().command();
    for (text, wrong) in [
        ("Run `palisade cluster remove ID`, or `palisade node`.", 0),
        ("Run `palisade node\nlist-all`.", 1),
        ("```sh\npalisade node ls -o json | jq . > nodes # all of them\n```", 0),
        ("```sh\npalisade workload apply\n```", 1),
        ("```sh\necho x | sudo palisade node ls \\\n  --nope\n```", 1),
        ("```sh\nnode=$(palisade node ls --nope)\n```", 1),
        ("```console\n$ palisade version\npalisade 0.1.0\n```", 0),
    ] {
        let (count, problems) = rejected(&mut cli, &Page::parse("page.md", text));
        assert!(count > 0 && problems.len() == wrong, "{text}: {problems:?}");
    }
}
