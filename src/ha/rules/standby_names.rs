//! The text of `synchronous_standby_names`.

use hathi_dcs::MemberName;
use hathi_model::observation::ALIAS_PREFIX;

/// The name that strict mode writes while no standby can be named. No server bears it, so commits wait. `*` would
/// let every receiver confirm them: a `pg_basebackup` or `pg_receivewal` that no member can be promoted from. The
/// name is that of Patroni's next release, which reads it in a mixed cluster.
pub const PLACEHOLDER: &str = "__patroni_strict_sync_replica_placeholder__";

/// The member with this name or alias.
pub fn member_of(name: &MemberName) -> MemberName {
    name.as_str().strip_prefix(ALIAS_PREFIX).map_or_else(|| name.clone(), MemberName::from)
}

/// The standbys that commits wait for.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum StandbyNames {
    /// Commits wait for no standby.
    #[default]
    Empty,
    /// `*`: any one receiver.
    All,
    /// `PLACEHOLDER`: commits wait until a standby is named.
    Placeholder,
    /// Commits wait for `num` of these.
    List { any: bool, num: u32, names: Vec<MemberName> },
}

impl StandbyNames {
    /// The value in priority mode: commits wait for all of these.
    pub fn all(names: Vec<MemberName>) -> Self {
        let num = u32::try_from(names.len()).unwrap_or(u32::MAX);
        if num == 0 { Self::Empty } else { Self::List { any: false, num, names } }
    }

    /// The value in quorum mode: commits wait for any `num` of these.
    pub fn any(num: u32, names: Vec<MemberName>) -> Self {
        if names.is_empty() || num == 0 {
            Self::Empty
        } else {
            Self::List { any: true, num, names }
        }
    }

    /// The number of standbys that have to confirm a commit.
    pub fn needed(&self) -> usize {
        match self {
            Self::Empty => 0,
            Self::All | Self::Placeholder => 1,
            Self::List { num, .. } => *num as usize,
        }
    }

    /// The text as PostgreSQL reads it; sorted, and quoted where necessary.
    pub fn to_text(&self) -> String {
        match self {
            Self::Empty => String::new(),
            Self::All => "*".to_owned(),
            Self::Placeholder => PLACEHOLDER.to_owned(),
            Self::List { any, num, names } => {
                let mut sorted: Vec<_> =
                    names.iter().map(|name| quote_name(name.as_str())).collect();
                sorted.sort_unstable();
                match (any, sorted.as_slice()) {
                    (false, [one]) => one.clone(),
                    (false, _) => format!("{num} ({})", sorted.join(",")),
                    (true, _) => format!("ANY {num} ({})", sorted.join(",")),
                }
            }
        }
    }

    /// Parses a value with PostgreSQL's grammar. An invalid one names no standby.
    pub fn parse(text: &str) -> Self {
        let Some(tokens) = tokenize(text) else { return Self::Empty };
        let mut at = tokens.as_slice();
        let mut any = false;
        if let [NameToken::Bare(method), rest @ ..] = at
            && matches!(rest.first(), Some(NameToken::Bare(number)) if number.parse::<u32>().is_ok())
            && matches!(rest.get(1), Some(NameToken::Open))
        {
            any = method.eq_ignore_ascii_case("any");
            if !any && !method.eq_ignore_ascii_case("first") {
                return Self::Empty;
            }
            at = rest;
        }
        let (num, list) = match at {
            [NameToken::Bare(number), NameToken::Open, list @ .., NameToken::Close] => {
                let Ok(num) = number.parse::<u32>() else { return Self::Empty };
                (num, list)
            }
            list => (1, list),
        };
        let mut names = Vec::new();
        for (position, token) in list.iter().enumerate() {
            match (position % 2, token) {
                (0, NameToken::Bare(name)) if name == "*" => return Self::All,
                (0, NameToken::Bare(name) | NameToken::Quoted(name)) if name == PLACEHOLDER => {
                    return Self::Placeholder;
                }
                (0, NameToken::Bare(name) | NameToken::Quoted(name)) => {
                    names.push(MemberName::from(name.as_str()));
                }
                (1, NameToken::Comma) => {}
                _ => return Self::Empty,
            }
        }
        if names.is_empty() || num == 0 { Self::Empty } else { Self::List { any, num, names } }
    }
}

fn quote_name(name: &str) -> String {
    let mut letters = name.chars();
    let has_plain_start = letters.next().is_some_and(|c| c.is_ascii_alphabetic() || c == '_');
    let has_plain_rest = letters.all(|c| c.is_ascii_alphanumeric() || c == '_' || c == '$');
    let reserved = ["first", "any"].iter().any(|token| name.eq_ignore_ascii_case(token));
    if has_plain_start && has_plain_rest && !reserved {
        name.to_owned()
    } else {
        format!("\"{}\"", name.replace('"', "\"\""))
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum NameToken {
    Bare(String),
    Quoted(String),
    Open,
    Close,
    Comma,
}

fn tokenize(text: &str) -> Option<Vec<NameToken>> {
    let mut tokens = Vec::new();
    let mut letters = text.chars().peekable();
    while let Some(c) = letters.next() {
        match c {
            c if c.is_whitespace() => {}
            '(' => tokens.push(NameToken::Open),
            ')' => tokens.push(NameToken::Close),
            ',' => tokens.push(NameToken::Comma),
            '*' => tokens.push(NameToken::Bare("*".to_owned())),
            '"' => {
                let mut name = String::new();
                loop {
                    match letters.next()? {
                        '"' if letters.peek() == Some(&'"') => {
                            letters.next();
                            name.push('"');
                        }
                        '"' => break,
                        other => name.push(other),
                    }
                }
                tokens.push(NameToken::Quoted(name));
            }
            first => {
                let mut name = first.to_string();
                while let Some(c) =
                    letters.next_if(|c| !c.is_whitespace() && !"(),\"*".contains(*c))
                {
                    name.push(c);
                }
                tokens.push(NameToken::Bare(name));
            }
        }
    }
    Some(tokens)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn list(names: &[&str]) -> Vec<MemberName> {
        names.iter().map(|name| MemberName::from(*name)).collect()
    }

    #[test]
    fn the_text_is_patronis() {
        assert_eq!(StandbyNames::all(list(&["b"])).to_text(), "b");
        assert_eq!(StandbyNames::all(list(&["c", "b"])).to_text(), "2 (b,c)");
        assert_eq!(StandbyNames::any(1, list(&["b"])).to_text(), "ANY 1 (b)");
        assert_eq!(
            StandbyNames::any(2, list(&["pg-2", "any", "b"])).to_text(),
            "ANY 2 (\"any\",\"pg-2\",b)"
        );
        assert_eq!(StandbyNames::all(Vec::new()).to_text(), "");
        assert_eq!(StandbyNames::All.to_text(), "*");
        assert_eq!(StandbyNames::parse(PLACEHOLDER), StandbyNames::Placeholder);
        assert_eq!(StandbyNames::Placeholder.to_text(), PLACEHOLDER);
    }

    #[test]
    fn every_form_that_postgresql_takes_is_read() {
        let some = |any, num, names: &[&str]| StandbyNames::List { any, num, names: list(names) };
        for (text, names) in [
            ("", StandbyNames::Empty),
            ("*", StandbyNames::All),
            ("2 (*)", StandbyNames::All),
            ("b", some(false, 1, &["b"])),
            ("b, c", some(false, 1, &["b", "c"])),
            ("2 (b,c)", some(false, 2, &["b", "c"])),
            ("FIRST 1 (b, \"c d\")", some(false, 1, &["b", "c d"])),
            ("any 2(b,\"x\"\"y\")", some(true, 2, &["b", "x\"y"])),
            ("\"*\"", some(false, 1, &["*"])),
            ("ANY 2 (b", StandbyNames::Empty),
            ("some 2 (b)", StandbyNames::Empty),
            ("\"b", StandbyNames::Empty),
            ("b c", StandbyNames::Empty),
        ] {
            assert_eq!(StandbyNames::parse(text), names, "{text}");
        }
    }

    proptest::proptest! {
        #[test]
        fn what_is_written_is_read_back(num in 1_u32..4, any: bool, mut names in proptest::collection::vec("[a-z\\-\" *(,]{1,6}", 1..4)) {
            names.sort();
            names.dedup();
            let names: Vec<_> = names.iter().map(|name| MemberName::from(name.as_str())).collect();
            let single = names.len() == 1 && !any;
            let written = StandbyNames::List { any, num: if single { 1 } else { num }, names: names.clone() };
            let StandbyNames::List { any: a, num: n, names: mut read } = StandbyNames::parse(&written.to_text()) else {
                panic!("{}", written.to_text());
            };
            read.sort();
            proptest::prop_assert_eq!((a, n, read), (any, if single { 1 } else { num }, names));
        }
    }
}
