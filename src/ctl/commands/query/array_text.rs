//! Reads arrays in PostgreSQL's text form: `{1,NULL,"a b",{2}}`.

use std::iter::Peekable;
use std::str::Chars;

/// PostgreSQL's limit for the dimensions of an array.
const MAX_DIMENSIONS: usize = 6;

/// One element of an array.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ArrayElement {
    Null,
    Text(String),
    List(Vec<ArrayElement>),
}

/// Returns the elements; `None` if the text is no array.
pub fn parse(text: &str) -> Option<Vec<ArrayElement>> {
    // `[0:1]={…}` tells that the first index is not 1.
    let text = match text.split_once('=') {
        Some((bounds, rest)) if bounds.starts_with('[') => rest,
        _ => text,
    };
    let mut chars = text.chars().peekable();
    chars.next_if_eq(&'{')?;
    let list = list(&mut chars, 1)?;
    chars.next().is_none().then_some(list)
}

/// Reads up to the closing brace of the list.
fn list(chars: &mut Peekable<Chars<'_>>, depth: usize) -> Option<Vec<ArrayElement>> {
    let mut elements = Vec::new();
    if chars.next_if_eq(&'}').is_some() {
        return Some(elements);
    }
    loop {
        let element = match chars.peek()? {
            '{' if depth == MAX_DIMENSIONS => return None,
            '{' => {
                chars.next();
                ArrayElement::List(list(chars, depth + 1)?)
            }
            '"' => {
                chars.next();
                ArrayElement::Text(parse_quoted(chars)?)
            }
            _ => {
                let mut text = String::new();
                while let Some(c) = chars.next_if(|c| !matches!(c, ',' | '}')) {
                    text.push(if c == '\\' { chars.next()? } else { c });
                }
                if text == "NULL" { ArrayElement::Null } else { ArrayElement::Text(text) }
            }
        };
        elements.push(element);
        match chars.next()? {
            ',' => {}
            '}' => return Some(elements),
            _ => return None,
        }
    }
}

fn parse_quoted(chars: &mut Peekable<Chars<'_>>) -> Option<String> {
    let mut text = String::new();
    loop {
        match chars.next()? {
            '"' => return Some(text),
            '\\' => text.push(chars.next()?),
            c => text.push(c),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn arrays_are_read() {
        let text = |text: &str| ArrayElement::Text(text.to_owned());
        assert_eq!(parse("{}"), Some(vec![]));
        assert_eq!(parse("{1,NULL}"), Some(vec![text("1"), ArrayElement::Null]));
        assert_eq!(
            parse(r#"{"a,b","NULL","\"\\"}"#),
            Some(vec![text("a,b"), text("NULL"), text("\"\\")])
        );
        assert_eq!(parse("[0:0]={{x}}"), Some(vec![ArrayElement::List(vec![text("x")])]));
        for bad in ["", "1", "{", "{1", "{1}x", "{\"a", "{\"a\"b}", "{{{{{{{1}}}}}}}"] {
            assert_eq!(parse(bad), None, "{bad}");
        }
    }

    proptest::proptest! {
        /// No text makes the parser panic.
        #[test]
        fn any_text_ends(text in "[{}\",\\\\a=\\[]{0,40}") {
            let _ = parse(&text);
        }
    }
}
