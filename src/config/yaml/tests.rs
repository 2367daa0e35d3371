//! The table `pyyaml.json` contains texts and what PyYAML 6 made of them (`safe_load`; non-finite
//! floats as `{"float": …}`).

use super::{YamlNode, YamlValue, parse};
use proptest::prelude::*;
use serde_json::{Value, json};

fn plain_json(node: &YamlNode) -> Value {
    match &node.kind {
        YamlValue::Null => Value::Null,
        YamlValue::Bool(value) => json!(value),
        YamlValue::Int(value) => json!(value),
        YamlValue::Float(value) if value.is_nan() => json!({"float": "nan"}),
        YamlValue::Float(value) if value.is_infinite() => json!({"float": value.to_string()}),
        YamlValue::Float(value) => json!(value),
        YamlValue::Text(text) => json!(text),
        YamlValue::List(list) => list.iter().map(plain_json).collect(),
        YamlValue::Map(map) => map.iter().map(|e| (e.key.clone(), plain_json(&e.value))).collect(),
    }
}

#[test]
fn every_text_means_what_pyyaml_says() {
    let rows: Vec<(String, Value)> = serde_json::from_str(include_str!("pyyaml.json")).unwrap();
    assert!(rows.len() > 130);
    let mut wrong = Vec::new();
    for (text, expected) in rows {
        let got = match parse(&text) {
            Ok(node) => json!({"ok": plain_json(&node)}),
            Err(_) => json!({"error": true}),
        };
        // Larger numbers than 64 bits keep their digits as text, and so do numbers that PyYAML
        // cannot read.
        let excused = matches!(text.as_str(), "a: 99999999999999999999" | "a: 0b_" | "a: 0x_");
        // libyaml also takes a tab between tokens, and a comment directly after `|`.
        let is_lenient = expected["error"] == true && (text.contains('\t') || text.contains("|#"));
        if got != expected && !excused && !is_lenient {
            wrong.push(format!("{text:?}: {got}, PyYAML: {expected}"));
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

#[test]
fn lines_are_kept() {
    let root = parse("a: 1\n\nb:\n  - x\n  - c: |\n      t\n    d: 'e'\n").unwrap();
    let YamlValue::Map(map) = &root.kind else { panic!("no mapping") };
    assert_eq!(map.iter().map(|e| e.line).collect::<Vec<_>>(), [1, 3]);
    let YamlValue::List(list) = &map[1].value.kind else { panic!("no list") };
    let YamlValue::Map(inner) = &list[1].kind else { panic!("no mapping") };
    assert_eq!(inner.iter().map(|e| (e.line, e.value.line)).collect::<Vec<_>>()[1], (7, 7));
    assert_eq!(parse("a: 1\nb: [\n\n").unwrap_err().line, 4);
    assert_eq!(parse("a:\n\tb: c\n").unwrap_err().line, 2);
    assert_eq!(parse("a: 1\nb: \u{1}\n").unwrap_err().line, 2);
}

#[test]
fn a_tab_may_stand_before_a_comment() {
    assert_eq!(plain_json(&parse("\u{feff}a: 1\t# one\r\n").unwrap()), json!({"a": 1}));
}

#[test]
fn no_text_exhausts_the_machine() {
    let mut bomb = "a0: &a0 [x, x, x, x, x, x, x, x, x, x]\n".to_owned();
    for n in 1..20 {
        bomb.push_str(&format!("a{n}: &a{n} [{}]\n", vec![format!("*a{}", n - 1); 10].join(", ")));
    }
    assert!(parse(&bomb).is_err());
    assert!(parse(&"[".repeat(100_000)).is_err());
    assert!(parse(&"- ".repeat(100_000)).is_err());
}

proptest! {
    #[test]
    fn nothing_panics(text in "[-a-z0-9:#\\[\\]{}<>&*!|'\"%@,.?~\t \n]{0,80}") {
        let _ = parse(&text);
    }

    #[test]
    fn no_bytes_panic(text in any::<String>()) {
        let _ = parse(&text);
    }
}
