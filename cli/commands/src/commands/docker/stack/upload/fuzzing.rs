//! Fuzz targets for an uploaded Compose file and its variables: no input may cause a panic, and Compose gets exactly
//! what was checked.

use api::manifest::fuzzing::Target;

use super::variables::Variables;
use super::{references, tree};

pub const TARGETS: &[Target] =
    &[("compose-file", files, check_file), ("compose-variables", variables, check_variables)];

fn files() -> Vec<Vec<u8>> {
    let texts = [
        "x-a: &a {restart: no, labels: [b, 'c', \"d\\n\"]}\nservices:\n  web:\n    <<: [*a]\n    image: ${E:-f} # g\n",
        "---\nservices:\n  ? web\n  : command: |\n      é\n    user: >-\n      a\n      b\n    ports:\n    - &p 80:80\n    - *p\n\
         volumes: {data: ~}\nsecrets: {a: {environment: A}}\n...\n",
    ];

    texts.map(Vec::from).into()
}

fn check_file(bytes: &[u8]) -> Result<bool, String> {
    let Ok(root) = tree::parse(&String::from_utf8_lossy(bytes)) else { return Ok(false) };

    let canonical = root.to_string();
    if !canonical.bytes().all(|byte| matches!(byte, b' '..=b'~')) {
        return Err(format!("not one line of ASCII: {canonical:?}"));
    }
    if tree::parse(&canonical).as_ref() != Ok(&root) {
        return Err(format!("the canonical form has another meaning: {canonical}"));
    }

    Ok(references::check_file(&root).is_ok())
}

fn variables() -> Vec<Vec<u8>> {
    vec!["# a\nA=b\r\nB='c #d'\n\nC=\"$e\\\"\nCOMPOSE_PROFILES=f\n".into()]
}

fn check_variables(bytes: &[u8]) -> Result<bool, String> {
    let Ok(variables) = Variables::parse(&String::from_utf8_lossy(bytes)) else { return Ok(false) };

    // A value that left its quotes or its line could set a reserved variable.
    for line in variables.to_env_file().split_terminator(['\r', '\n']) {
        let without_escapes = line.replace(r"\\", "").replace(r#"\""#, "").replace("$$", "");
        if without_escapes.matches('"').count() != 2 || without_escapes.contains(['\\', '$']) {
            return Err(format!("not one literal value: {line:?}"));
        }
    }

    Ok(true)
}
