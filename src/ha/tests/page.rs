//! Reads the tables of docs/internals/cycle.md, which the tests of `situation` and `perform` hold to the code.

/// Returns the first `columns` cells, without their backquotes, of each row of the table whose head begins with `title`.
pub fn rows(title: &str, columns: usize) -> Vec<Vec<String>> {
    let page = include_str!("../../../docs/internals/cycle.md");
    let head = format!("| {title} |");
    let table = page.lines().skip_while(|line| !line.starts_with(&head)).skip(2);
    let cells = |row: &str| {
        row.split('|').skip(1).take(columns).map(|cell| cell.trim().replace('`', "")).collect()
    };
    table.take_while(|line| line.starts_with('|')).map(cells).collect()
}

/// Returns the variants of an enum of decision.rs or situation.rs, so that a list in a test cannot miss a new one.
pub fn variants(name: &str) -> Vec<String> {
    let source = concat!(include_str!("../decision.rs"), include_str!("../cycle/situation.rs"));
    let head = format!("pub enum {name} {{");
    let body = source.lines().skip_while(|line| *line != head).skip(1);
    let lines = body.take_while(|line| *line != "}").map(str::trim);
    let name = |line: &str| line.chars().take_while(char::is_ascii_alphanumeric).collect();
    lines.filter(|line| !line.starts_with("//")).map(name).collect()
}
