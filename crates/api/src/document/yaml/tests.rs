//! Tests that YAML is parsed as kubectl parses it, and round-trip tests.

use super::*;
use serde_json::json;

fn read_single(text: &str) -> Result<Value, YamlError> {
    let mut documents = read(text);
    assert_eq!(documents.len(), 1, "{text}");
    documents.remove(0).map(|(_, document)| document.value)
}

fn error(text: &str) -> String {
    read(text).pop().unwrap().unwrap_err().to_string()
}

/// The expected values are those that kubectl 1.33 produces.
#[test]
fn unquoted_scalars_are_read_as_in_kubectl() {
    let words = [
        ("y yes On TRUE", json!(true)),
        ("N no Off false", json!(false)),
        ("~ null Null", json!(null)),
        ("0755 0o755 0x1ed 0b111101101 493 4_93 +493 493.0 4.93e2", json!(493)),
        ("-0755", json!(-493)),
        ("089 89.", json!(89)),
        (".5 +.5 0.50 5e-1", json!(0.5)),
        ("18446744073709551615", json!(u64::MAX)),
        ("123456789012345678901234567890", json!(123456789012345678901234567890.0)),
        ("0_5", json!(5)),
    ];

    for (texts, value) in words {
        for text in texts.split(' ') {
            assert_eq!(read_single(&format!("a: {text}")).unwrap(), json!({"a": value}), "{text}");
        }
    }

    let texts = "oN nUll 0x 0b2 0o9 _1 ._5 1e400 12:30:45 2024-01-02 2001-12-14t21:59:43.10-05:00 = << 1.2.3 100m 0x1p3";
    for text in texts.split(' ').chain(["'yes'", "\"0755\"", "!!str 5", "!own 5", "! 5"]) {
        let expected = text.rsplit(' ').next().unwrap().trim_matches(['\'', '"']);
        assert_eq!(read_single(&format!("a: {text}")).unwrap(), json!({"a": expected}), "{text}");
    }

    assert_eq!(
        read_single("[!!binary aGk=, !!int '5', !!float 5, !!bool yes]").unwrap(),
        json!(["hi", 5, 5, true])
    );
    assert!(error("a:\n  b: !!int yes").contains("line 2: \"yes\" is not a valid !!int"));
    assert_eq!(
        read_single("{5: a, yes: b, 0x10: c, 1.5: d, 2024-01-01: e}").unwrap(),
        json!({"5": "a", "true": "b", "16": "c", "1.5": "d", "2024-01-01": "e"})
    );
}

#[test]
fn merge_keys_use_kubectls_precedence() {
    let maps = "x: &x {a: '1', b: '2'}\ny: &y {a: '9', c: '3'}\n";
    for (text, expected) in [
        ("{<<: *x, a: '5'}", json!({"a": "5", "b": "2"})),
        ("{a: '5', <<: *x}", json!({"a": "1", "b": "2"})),
        ("{<<: [*x, *y]}", json!({"a": "1", "b": "2", "c": "3"})),
        ("{<<: *x, <<: *y}", json!({"a": "9", "b": "2", "c": "3"})),
        ("{'<<': *x}", json!({"<<": {"a": "1", "b": "2"}})),
    ] {
        let text = format!("{maps}z: {text}");
        assert_eq!(read_single(&text).unwrap()["z"], expected, "{text}");
        assert!(read(&text)[0].as_ref().unwrap().1.duplicate_fields.is_empty(), "{text}");
    }

    assert!(error("a: {<<: ~}").contains("'<<' requires a map"));
}

#[test]
fn errors_name_the_line_and_the_remedy() {
    for (text, expected) in [
        ("a:\n  b: c\n\td: e\n", "line 3: this line is indented with a tab: YAML requires spaces"),
        ("a: |\n  \tb\n  c\n\td: e\n", "line 4: this line is indented with a tab"),
        ("a:\n  b: */5 * * * *\n", "must be quoted"),
        ("a: @b\n", "must be quoted"),
        ("a: {{ .Values.b }}\n", "must be quoted"),
        ("{{- if .Values.a }}\nb: c\n{{- end }}\n", "looks like a template"),
        ("```yaml\na: b\n```\n", "Markdown"),
        ("a:\u{a0}b\nc: d\n", "contains a no-break space"),
        ("a: b\nc: d: e\n", "line 2: "),
        ("a: &a [*a]\n", "line 1: this alias refers to a value that contains it"),
        ("~: a\n", "a key is missing or null"),
    ] {
        assert!(error(text).contains(expected), "{text}: {}", error(text));
    }
}

#[test]
fn alias_expansion_is_limited() {
    let line = |name: char, of: char| format!("{name}: &{name} [{}]\n", vec![format!("*{of}"); 10].join(","));
    let bomb: String = ('b'..='k').zip('a'..).map(|(name, of)| line(name, of)).collect();
    assert!(error(&format!("a: &a [x, y]\n{bomb}")).contains("excessive aliasing"));

    let tower: String = (1..200).map(|at| format!("a{at}: &a{at} [*a{}]\n", at - 1)).collect();
    assert!(error(&format!("a0: &a0 x\n{tower}")).contains("excessive aliasing"));
    assert!(error(&"[".repeat(1000)).starts_with("line 1: "));
}

#[test]
fn concatenated_json_documents_are_accepted() {
    let documents = read("{\"a\": \"\\ud83d\\ude00\\/\"}\n\n{\"a\": 1, \"a\": 2.0} {}\n");
    let documents: Vec<_> = documents
        .into_iter()
        .map(Result::unwrap)
        .map(|(line, d)| (line, d.value, d.duplicate_fields))
        .collect();
    assert_eq!(
        documents,
        [(1, json!({"a": "😀/"}), vec![]), (3, json!({"a": 2}), vec!["a".into()]), (3, json!({}), vec![])]
    );
    assert_eq!(read_single("{a: b, c: [d,],}").unwrap(), json!({"a": "b", "c": ["d"]}));
    assert_eq!(read("{\"a\": 1}\n---\n{\"a\": 2}\n").len(), 2);
}

#[test]
fn every_string_round_trips() {
    let ambiguous = "yes no on off y n 1_000 12:30:45 = << 0755 0o17 1e3 1e400 .5 5. ~ null .inf 2024-01-02 - -- --- ... : ? a: :a: \
                     -0b1 +1 #a {a} [a] &a *a !a |a >a 'a \"a %a @a `a 0";
    let plain = "a -a --a a:b 10.42.0.2 100m 1Gi /a http://x/y?z=1#f é :80 ?a a#b a'b $x nUll v1.2 12e4567f";

    for text in ambiguous.split_whitespace() {
        assert_eq!(to_string(&json!({"a": text})), format!("a: '{}'\n", text.replace('\'', "''")));
    }

    for text in plain.split_whitespace() {
        assert_eq!(to_string(&json!({"a": text})), format!("a: {text}\n"));
    }

    let lines = [
        "a\nb",
        "a\nb\n",
        "a\nb\n\n\n",
        "\na",
        " a\nb",
        "a\n  b\n\n c",
        "a\n \nb",
        "a\r\nb",
        "a\n\tb\n",
        "\n",
        "# a\n---\n",
    ];

    let others = [
        "",
        " ",
        "a ",
        "\t",
        "a: b",
        "a #b",
        "\u{0}",
        "\u{85}",
        "\u{2028}\n",
        "\u{feff}a",
        "😀\n😀",
        "\"\\\n\u{7f}",
    ];

    for text in ambiguous.split_whitespace().chain(plain.split_whitespace()).chain(lines).chain(others) {
        let value =
            json!({"k": {text: text, "l": [text, [text, [], {}], {"m": text, "n": [text]}]}, "z": null});
        assert_eq!(read_single(&to_string(&value)).as_ref(), Ok(&value), "{}", to_string(&value));
    }

    let long = json!({"a": {"k".repeat(2000): {"b": "c"}, "l".repeat(2000): 1}});
    assert_eq!(read_single(&to_string(&long)).as_ref(), Ok(&long));
    assert_eq!(
        to_string(&json!({"a": "x\ny\n", "l": [{"b": 1, "c": [true]}]})),
        "a: |\n  x\n  y\nl:\n- b: 1\n  c:\n  - true\n"
    );
}

#[test]
fn the_problems_of_an_apply_name_lines_and_paths() {
    let (_, document) = read("spec:\n  a: 1\n  a: 2\n").remove(0).unwrap();
    let apply = Document { is_apply: true, ..document };

    assert_eq!(
        apply.field_problems(&["spec.b".into()]),
        ["line 3: key \"a\" already set in map", ".spec.b: field not declared in schema"]
    );
}
