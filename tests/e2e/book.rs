//! Keeps the README and the operators' pages of the book free of what only contributors understand.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::Command;

/// Words that readers stumbled over, and the former name of the file. Each is followed by what to write instead.
const AVOIDED: [(&str, &str); 10] = [
    ("stands", "is written, or means"),
    ("mend", "fix"),
    ("mends", "fixes"),
    ("mended", "fixed"),
    ("anew", "again"),
    ("for ever", "indefinitely"),
    ("by itself", "automatically, or alone"),
    ("by themselves", "automatically, or alone"),
    ("ends with 1", "exits with status 1"),
    ("node.yml", "main.yml"),
];

/// The pages that introduce the other name of `hathi ctl`.
const NAME_HATHICTL: [&str; 2] = ["docs/ctl.md", "docs/install.md"];

fn read(path: impl AsRef<Path>) -> String {
    let path = crate::checkout().join(path);
    std::fs::read_to_string(&path).unwrap_or_else(|why| panic!("{}: {why}", path.display()))
}

/// Returns the pages of the parts of the book whose title begins with one of these.
fn pages_under(titles: &[&str]) -> Vec<String> {
    let summary = read("docs/SUMMARY.md");
    let parts = summary.split("\n# ").filter(|part| titles.iter().any(|it| part.starts_with(it)));
    let links = parts.flat_map(str::lines).filter_map(|line| line.split_once("]("));
    let pages: Vec<_> = links.map(|(_, page)| format!("docs/{}", page.trim_matches(')'))).collect();
    assert!(!pages.is_empty(), "docs/SUMMARY.md has no page under {titles:?}");
    pages
}

/// Returns the text of a page without its HTML comments.
fn visible(page: &str) -> String {
    read(page).split("<!--").map(|part| part.split_once("-->").map_or(part, |it| it.1)).collect()
}

/// Adds the names of the functions with a test attribute below this directory.
fn add_tests_below(dir: &Path, names: &mut BTreeSet<String>) {
    for entry in std::fs::read_dir(dir).expect("a directory") {
        let path = entry.expect("an entry").path();
        if path.is_dir() {
            add_tests_below(&path, names);
        } else if path.extension().is_some_and(|it| it == "rs") {
            let source = read(&path);
            let tests = source.split("#[test]").skip(1).chain(source.split("tokio::test").skip(1));
            let functions = tests.filter_map(|rest| rest.split_once("fn ")?.1.split_once('('));
            names.extend(functions.map(|(name, _)| name.to_owned()));
        }
    }
}

/// Returns the names of tests, except for those that are short enough to be a key or a word too.
fn test_names() -> BTreeSet<String> {
    // Macros write most tests of this program.
    let program = std::env::current_exe().expect("this program");
    let list = Command::new(program).args(["--list", "--format=terse"]).output().expect("a list");
    let list = String::from_utf8_lossy(&list.stdout);
    let mut names = list.split([':', '\n']).map(str::to_owned).collect();
    for dir in ["src", "backends", "tests/simulation"] {
        add_tests_below(&crate::checkout().join(dir), &mut names);
    }
    names.retain(|name| name.matches('_').count() > 2);
    names
}

#[test]
fn pages_for_operators_use_their_words() {
    let tests = test_names();
    let mut faults = Vec::new();
    for page in pages_under(&[""]).into_iter().chain(["README.md".to_owned()]) {
        let text = visible(&page);
        let words = text.split(|c: char| !c.is_alphanumeric() && !"_-.".contains(c));
        let words: Vec<&str> = words.map(|word| word.trim_matches('.')).collect();
        for &word in &words {
            if word.starts_with("INV-") || tests.contains(word) || word == "e2e" {
                faults.push(format!("{page}: {word} belongs in a page of docs/internals"));
            } else if word == "hathictl" && !NAME_HATHICTL.contains(&page.as_str()) {
                faults.push(format!("{page}: write `hathi ctl` for `hathictl`"));
            }
        }
        let prose = format!(" {} ", words.join(" ").to_lowercase());
        let found = AVOIDED.iter().filter(|(avoided, _)| prose.contains(&format!(" {avoided} ")));
        faults.extend(found.map(|(odd, better)| format!("{page}: write {better:?} for {odd:?}")));
    }
    assert!(faults.is_empty(), "\n{}", faults.join("\n"));
}

/// Returns the words of a page outside its code, and outside the targets of its links.
fn prose(page: &str) -> Vec<String> {
    let outside = |text: &str, mark| Vec::from_iter(text.split(mark).step_by(2)).join(" ");
    // The descriptions of these metrics are Patroni's.
    let text = visible(page);
    let lines = Vec::from_iter(text.lines().filter(|line| !line.starts_with("| `patroni_")));
    let text = outside(&outside(&lines.join("\n"), "```"), "`").replace("Kubernetes node", "");
    let (first, links) = text.split_once("](").unwrap_or((&text, ""));
    let parts = links.split("](").map(|part| part.split_once(')').map_or(part, |it| it.1));
    let words = parts.chain([first]).flat_map(|it| it.split(|c: char| !c.is_alphanumeric()));
    words.map(str::to_lowercase).collect()
}

#[test]
fn one_thing_has_one_word() {
    let mut faults = Vec::new();
    let others = ["README.md", "CHANGELOG.md", "docs/SUMMARY.md"].map(str::to_owned);
    for page in pages_under(&[""]).into_iter().chain(others) {
        for word in prose(&page) {
            if word == "node" || word == "nodes" {
                faults.push(format!("{page}: write member, machine or Kubernetes node for {word}"));
            } else if word.starts_with("acknowledg") {
                faults.push(format!("{page}: write confirm for {word}"));
            }
        }
    }
    assert!(faults.is_empty(), "\n{}", faults.join("\n"));
}

/// A new page takes the place of older text. The book's limit includes the pages for contributors, except
/// protocol.md and patroni.md, which have a limit of their own.
#[test]
fn the_readme_and_the_book_stay_short() {
    let count = |page: &Path| read(page).split_whitespace().count();
    let folders = ["docs", "docs/internals", "docs/reference", "docs/runbooks"]
        .map(|it| crate::checkout().join(it));
    let files = folders.iter().flat_map(|it| std::fs::read_dir(it).expect("a directory")).flatten();
    let pages = files.map(|it| it.path()).filter(|it| it.extension().is_some_and(|it| it == "md"));
    let pages = pages.filter(|it| !it.ends_with("protocol.md") && !it.ends_with("patroni.md"));
    let (readme, book) = (count(Path::new("README.md")), pages.map(|it| count(&it)).sum::<usize>());
    assert!(
        readme <= 1_100 && book <= 114_700,
        "the README has {readme} words, and the book {book}"
    );
}

#[test]
fn each_how_to_begins_with_when_to_use_it() {
    let mut pages = pages_under(&["How to set up", "How to run"]);
    pages.retain(|page| {
        let text = visible(page);
        let first = text.lines().find(|line| !line.is_empty() && !line.starts_with("# "));
        !first.is_some_and(|line| line.starts_with("Use this page"))
    });
    assert!(pages.is_empty(), "{pages:?} must begin with \"Use this page\"");
}
