//! What an uploaded file may contain. The console's browser tests run it through Compose.

use serde_json::json;

use super::*;

fn refusal(text: &str, variables: &str) -> UploadError {
    Upload::new(text, variables).err().unwrap()
}

fn canonical(text: &str) -> String {
    tree::parse(text).unwrap().to_string()
}

#[test]
fn keys_that_name_files_are_refused_however_they_are_written() {
    for (text, key) in [
        ("include: [a.yaml]", "include"),
        ("services: {a: {build: .}}", "services.a.build"),
        ("services: {a: {label_file: a}}", "services.a.label_file"),
        ("services: {a: {extends: {file: a, service: b}}}", "services.a.extends.file"),
        ("services: {a: {pre_start: [{env_file: a}]}}", "services.a.pre_start.env_file"),
        (r#"services: {a: {"env\x5ffile": a}}"#, "services.a.env_file"),
        ("x-a: &a {env_file: a}\nservices: {a: {<<: [*a]}}", "services.a.env_file"),
        ("x-a: &a env_file\nservices: {x-a: {*a : a}}", "services.x-a.env_file"),
        ("secrets: {a: {file: a}}", "secrets.a.file"),
        ("'<<': {configs: {a: {file: a}}}", "configs.a.file"),
    ] {
        assert_eq!(refusal(text, ""), UploadError::NeedsFiles(vec![key.into()]), "{text}");
    }

    assert_eq!(refusal("jobs: {}", ""), UploadError::UnknownSection("jobs".into()));
    assert!(Upload::new("services: {build: {labels: {build: a}, extends: {service: b}}}", "").is_ok());
}

#[test]
fn the_canonical_form_keeps_the_meaning() {
    assert_eq!(
        canonical("[no, 0440, '1', 80:80, ~, é]"),
        r#"[no, 0440, "1", "80:80", null, "\U000000e9", ]"#
    );
    assert_eq!(canonical("a: 1\n<<: [{a: 2, b: 2}, {b: 3}]\nc:"), r#"{"a": 1, "b": 2, "c": null, }"#);
    assert_eq!(canonical("a: 1 # \u{2028}include: [a]"), r#"{"a": 1, }"#);
}

#[test]
fn tags_duplicate_keys_and_further_documents_are_refused_with_their_line() {
    for text in ["a: 1\nb: !reset []", "a: 1\n!!binary YQ==: 1", "a: 1\na: 2", "a: 1\n--- {b: 2}"] {
        assert!(matches!(refusal(text, ""), UploadError::Syntax { line: 2, .. }), "{text}");
    }
}

#[test]
fn size_depth_and_expansion_are_bounded() {
    assert_eq!(refusal(&"#".repeat(MAX_BYTES), "A=1"), UploadError::TooLarge);
    assert!(matches!(refusal(&"- ".repeat(10_000), ""), UploadError::Syntax { .. }));

    let long_value = "a".repeat(100_000);
    let aliases = format!("x-a: [&a {long_value}, {}]", "*a, ".repeat(1000));
    assert_eq!(refusal(&aliases, ""), UploadError::ExcessiveExpansion);

    let substitutions = format!("x-a: {}", "$A".repeat(1000));
    assert_eq!(refusal(&substitutions, &format!("A={long_value}")), UploadError::ExcessiveExpansion);
}

#[test]
fn a_truncated_or_mutated_file_is_refused_or_has_a_stable_form() {
    let text = "x-a: &a {b: [1, 'c', \"d\\n\"]}\nservices:\n  e:\n    <<: *a\n    f: |\n      g\n";
    for position in 0..text.len() {
        let head = &text[..position];
        let tail = &text[position + 1..];
        let mutations = "\"\\[{*&!#:-\n\0\u{85}".chars().map(|other| format!("{head}{other}{tail}"));

        for root in mutations.chain([head.into()]).filter_map(|text| tree::parse(&text).ok()) {
            assert_eq!(tree::parse(&root.to_string()), Ok(root));
        }
    }
}

#[test]
fn secrets_come_only_from_the_supplied_variables() {
    let upload = Upload::new("services: {}", "# A comment\nA='b c'").unwrap();

    assert_eq!(upload.read(Source::Variable("A")).unwrap(), b"b c");
    assert!(upload.read(Source::Variable("PATH")).is_err());
    assert!(upload.read(Source::File("Cargo.toml")).is_err());
}

#[test]
fn variables_cannot_configure_compose() {
    for line in ["COMPOSE_ENV_FILES=a", "DOCKER_CONFIG=a", "export COMPOSE_FILE=a", "PATH"] {
        assert!(matches!(refusal("services: {}", line), UploadError::Variable { line: 1, .. }), "{line}");
    }

    let variables = Variables::parse(r#"A=\" B=$C"#).unwrap();
    assert_eq!(variables.to_env_file().trim_end(), r#"A="\\\" B=$$C""#);
}

#[test]
fn only_absolute_paths_are_mounted() {
    for (path, is_accepted) in [("/srv", true), ("./a", false), ("../a", false), ("~/a", false)] {
        let mount = json!({"services": {"a": {"volumes": [{"type": "bind", "source": path}]}}});
        let volume = json!({"volumes": {"a": {"driver_opts": {"o": "bind", "device": path}}}});

        assert_eq!(references::check_mounts(&mount).is_ok(), is_accepted, "{path}");
        assert_eq!(references::check_mounts(&volume).is_ok(), is_accepted, "{path}");
    }
}

#[test]
fn variables_may_have_any_line_ending_and_a_byte_order_mark() {
    let variables = Variables::parse("\u{feff}A=1\rB=2\r\nC=3\n").unwrap();
    assert_eq!(variables.to_env_file(), "A=\"1\"\nB=\"2\"\nC=\"3\"\n");
}

#[test]
fn a_comment_does_not_become_part_of_a_value() {
    for line in ["A=b # c", "A='b'\t# c"] {
        assert!(matches!(refusal("services: {}", line), UploadError::Variable { line: 1, .. }), "{line}");
    }

    let variables = Variables::parse("A='b # c'\nB=d#e").unwrap();
    assert_eq!(variables.to_env_file(), "A=\"b # c\"\nB=\"d#e\"\n");
}

#[test]
fn other_encodings_and_invalid_merges_are_refused_with_their_line() {
    for text in ["x-a: 1\nx-b: K\u{fffd}ln", "x-a: 1\n\0", "x-a: 1\n<<: b\nx-c: 1\nx-d: 1"] {
        assert!(matches!(refusal(text, ""), UploadError::Syntax { line: 2, .. }), "{text}");
    }
}

#[test]
fn aliases_of_small_mappings_count_with_their_memory() {
    let text = format!("x-a: [&a {{b: c}}, {}]", "*a, ".repeat(20_000));
    assert_eq!(refusal(&text, ""), UploadError::ExcessiveExpansion);
}

#[test]
fn the_fuzz_seeds_are_valid() {
    for (name, seeds, check) in fuzzing::TARGETS {
        assert!(seeds().iter().all(|seed| check(seed) == Ok(true)), "{name}");
    }
}

#[test]
fn a_long_key_is_still_a_key_when_it_is_escaped() {
    let root = tree::parse(&format!("{}: 1", "é".repeat(200))).unwrap();
    assert_eq!(tree::parse(&root.to_string()), Ok(root));
}
