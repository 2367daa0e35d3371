//! Keeps each fact in one place. Each test counts the copies of something that the project has once, and lets their
//! number only fall.

use crate::layers::sources;
use std::path::{Path, PathBuf};

/// Asserts that there are exactly `limit` places. `instead` tells the author of another one what to use.
fn assert_count(places: &[String], limit: usize, instead: &str) {
    assert!(places.len() <= limit, "{instead}; at most {limit} of these may stay: {places:#?}");
    assert!(places.len() == limit, "lower the limit of this test to {}", places.len());
}

/// Returns the module of each occurrence of a mark in the product's code. `counts` gets the code from the mark on.
fn find(folder: &str, marks: &[&str], counts: impl Fn(&str) -> bool) -> Vec<String> {
    let mut places = Vec::new();
    for (module, code) in sources(folder) {
        let found = marks.iter().flat_map(|mark| code.match_indices(mark));
        for (at, _) in found.filter(|(at, _)| counts(&code[*at..])) {
            let line = code[..at].matches('\n').count() + 1;
            places.push(format!("{folder}/{}, line {line}", module.join("/")));
        }
    }
    places
}

fn read(path: impl AsRef<Path>) -> String {
    let bytes = std::fs::read(crate::checkout().join(path)).expect("a file of the checkout");
    String::from_utf8_lossy(&bytes).into_owned()
}

/// Returns the files below a folder, without those of git and of a build.
pub(crate) fn files(folder: &Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in std::fs::read_dir(folder).expect("a folder") {
        let entry = entry.expect("a directory entry");
        let kind = entry.file_type().expect("the type of a file");
        if kind.is_file() {
            found.push(entry.path());
        } else if kind.is_dir() && entry.file_name() != ".git" && entry.file_name() != "target" {
            found.extend(files(&entry.path()));
        }
    }
    found
}

/// Returns each line of these files that `counts` accepts, with its place.
fn find_lines(paths: &[PathBuf], counts: impl Fn(&str) -> bool) -> Vec<String> {
    let mut places = Vec::new();
    for path in paths {
        for (index, line) in read(path).lines().enumerate().filter(|(_, line)| counts(line)) {
            places.push(format!("{}:{}: {line:.80}", path.display(), index + 1));
        }
    }
    places
}

#[test]
fn ctl_asks_for_a_status_in_one_place() {
    let marks = ["GET, \"patroni", "GET, \"health", "get(\"patroni", "get(\"health"];
    let mut places = find("src/ctl", &marks, |_| true);
    // With `--api-url` the address stands for a store, and belongs to no known member.
    places.retain(|place| !place.contains("connection/rest_store"));
    let instead =
        "use ClusterReport, or src/ctl/reports/member_status.rs, which checks who answered";
    assert_count(&places, 0, instead);
}

#[test]
fn ctl_reads_no_metrics() {
    let places = find("src/ctl", &["\"metrics\"", "/metrics\""], |_| true);
    assert_count(&places, 0, "add a field to DiagnosticsDocument in src/rest/status.rs");
}

#[test]
fn messages_say_store_and_standby() {
    // Tools search for these words of Patroni's messages.
    let of_patroni = [
        "DCS is not accessible",
        "leader lock in DCS",
        "failover key into DCS",
        "Failing over to DCS",
        "falling back to DCS",
        "all information in DCS",
        "when DCS was last",
    ];
    let mut places = Vec::new();
    for (module, code) in ["src", "backends"].into_iter().flat_map(sources) {
        let is_of_tests = |name: &String| ["conformance", "testing"].contains(&name.as_str());
        let is_of_ctl = module.first().is_some_and(|name| name == "ctl");
        for line in code.lines().filter(|_| !module.iter().any(is_of_tests)) {
            let mut words = line.split(|sign: char| !sign.is_alphanumeric() && sign != '_');
            let has_dcs =
                words.any(|it| it == "DCS") && !of_patroni.iter().any(|it| line.contains(it));
            let mut texts = line.split('"').skip(1).step_by(2);
            if has_dcs
                || (is_of_ctl
                    && texts.any(|it| it.contains(" replicas") || it.contains(" secondary")))
            {
                places.push(format!("{}: {}", module.join("/"), line.trim()));
            }
        }
    }
    assert_count(&places, 0, "write store for DCS, and standby for replica or secondary");
}

/// True if the code begins with a loop whose body sleeps, or waits for a change of the store.
fn is_waiting_loop(code: &str) -> bool {
    let mut level = 0;
    let end = code.find(|sign: char| {
        level += i32::from(sign == '{') - i32::from(sign == '}');
        sign == '}' && level == 0
    });
    let whole = &code[..end.unwrap_or_default()];
    whole.contains("sleep(") || whole.contains("changes.next(")
}

#[test]
fn the_number_of_waiting_loops_in_ctl_only_falls() {
    // A `while` after one space is a word of a message.
    let places = find("src/ctl", &[" loop {", "  while "], is_waiting_loop);
    assert_count(&places, 6, "use Wait or poll of src/ctl/operations/wait.rs");
}

/// True if the code begins with a call that replaces words, a placeholder or a constant, and not a mere sign.
fn replaces_words(code: &str) -> bool {
    let argument = code.split_once('(').map_or("", |(_, rest)| rest.trim_start());
    if let Some(rest) = argument.strip_prefix('"') {
        let text = rest.split('"').next().unwrap_or_default();
        let ends_word = |pair: &[u8]| pair[0].is_ascii_lowercase() && pair[1] == b' ';
        return text == "NAME" || text.as_bytes().windows(2).any(ends_word);
    }
    let rest = argument.trim_start_matches(|it: char| it.is_ascii_uppercase() || it == '_');
    argument.starts_with("&format!") || (argument.len() - rest.len() >= 4 && rest.starts_with(','))
}

#[test]
fn the_number_of_replacements_in_own_sentences_only_falls() {
    let folders = ["src/ctl", "src/model", "src/ha", "src/rest"];
    let places = folders.map(|folder| find(folder, &[".replace(", ".replacen("], replaces_words));
    let instead =
        "keep the parts as data until they are printed, as Advice in src/model/advice.rs does";
    assert_count(&places.concat(), 1, instead);
}

#[test]
fn each_key_of_a_node_is_one_row() {
    let instead =
        "put the key, its default, its variable and its text into a row of src/config/key_table.rs";
    let is_list = |code: &str| {
        let name = code["const ".len()..].split(':').next().unwrap_or_default();
        ["LOCAL_KEYS", "POSTGRESQL_KEYS", "SECTION_KEYS", "DEFAULTS", "VARIABLES"].contains(&name)
    };
    assert_count(&find("src/config", &["const "], is_list), 1, instead);
    let pages = files(&crate::checkout().join("src/config/reference"));
    assert_count(&find_lines(&pages, |line| line.starts_with("@ ")), 0, instead);
}

/// True if a word of the line is a prefix of a rule, a hyphen, perhaps a letter, and a number.
fn has_rule_number(line: &str) -> bool {
    let is_in_word = |it: char| it.is_ascii_alphanumeric() || it == '_';
    line.match_indices('-').any(|(at, _)| {
        let prefix = line[..at].rsplit(|it| !is_in_word(it)).next().unwrap_or_default();
        let rest = line[at + 1..].split(|it| !is_in_word(it)).next().unwrap_or_default();
        let number = rest.strip_prefix(|it: char| it.is_ascii_uppercase()).unwrap_or(rest);
        ["HA", "PG", "CFG", "REST", "CTL", "DCS", "PKG"].contains(&prefix)
            && number.parse::<u32>().is_ok()
    })
}

#[test]
fn no_rule_has_a_number_but_the_invariants() {
    let places = find_lines(&files(crate::checkout()), has_rule_number);
    assert_count(
        &places,
        0,
        "write the reason itself, and let the name of a test say what it proves",
    );
}

#[test]
fn protocol_and_patroni_stay_short() {
    let pages =
        ["protocol", "patroni"].map(|name| PathBuf::from(format!("docs/internals/{name}.md")));
    let instead = "write it as a comment at its branch, as the name of a test, or in the book";
    let words: usize = pages.iter().map(|page| read(page).split_whitespace().count()).sum();
    assert!(words <= 32_000, "{pages:?} have {words} words, and may have 32,000: {instead}");
    assert_count(&find_lines(&pages, |line| line.starts_with("| INV-")), 59, instead);
}

#[test]
fn each_kind_of_copy_is_recognized() {
    assert!(is_waiting_loop("loop { if done { break; } sleep(pause).await; }"));
    assert!(!is_waiting_loop("while more { step(); } sleep(pause).await;"));
    for argument in ["\"the leader\", a", "\"NAME\", a", "\n &format!(\"{a}\"), b", "WORDS, a"] {
        assert!(replaces_words(&format!(".replace({argument})")), "{argument}");
    }
    for argument in ["'_', \"a b\"", "\", \", a", "Some(a)"] {
        assert!(!replaces_words(&format!(".replace({argument})")), "{argument}");
    }
    for (prefix, number, is_rule) in [
        ("HA", "012", true),
        ("(CFG", "E7).", true),
        ("INV", "2", false),
        ("SHA", "256", false),
        ("PG", "x", false),
    ] {
        assert_eq!(has_rule_number(&format!("see {prefix}-{number}")), is_rule, "{prefix}");
    }
}
