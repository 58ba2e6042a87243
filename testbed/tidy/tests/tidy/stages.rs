//! Checks the table of test stages: its inputs exist, its pieces are short, and the support matrix names its stages.

use std::fs;
use std::process::Command;

use super::{assert_none, files, root};

/// The longest that a stage may be estimated to take.
const MAX_MINUTES: u32 = 25;
/// It must outlast the real retention periods.
const LONG_STAGE: &str = "soak-real-time";

#[derive(PartialEq)]
enum Kind {
    Stage,
    Group,
    Inputs,
}

/// A line of `.ci/run table`.
struct Definition {
    kind: Kind,
    name: String,
    minutes: Option<u32>,
    /// A stage's inputs, a group's stages, or the paths of inputs.
    items: Vec<String>,
}

impl Definition {
    fn parse(line: &str) -> Definition {
        let fields: Vec<&str> = line.split('\t').collect();
        assert_eq!(fields.len(), 4, "invalid line: {line}");

        let kind = match fields[0] {
            "stage" => Some(Kind::Stage),
            "group" => Some(Kind::Group),
            "inputs" => Some(Kind::Inputs),
            _ => None,
        };

        Definition {
            kind: kind.expect("the kind is known"),
            name: fields[1].to_owned(),
            minutes: fields[2].parse().ok(),
            items: fields[3].split_whitespace().map(String::from).collect(),
        }
    }
}

struct Table(Vec<Definition>);

impl Table {
    fn read() -> Table {
        let output = Command::new(root().join(".ci/run")).arg("table").output().expect(".ci/run can be run");
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));

        Table(String::from_utf8_lossy(&output.stdout).lines().map(Definition::parse).collect())
    }

    fn all(&self, kind: Kind) -> impl Iterator<Item = &Definition> {
        self.0.iter().filter(move |definition| definition.kind == kind)
    }

    fn has(&self, kind: Kind, name: &str) -> bool {
        self.all(kind).any(|definition| definition.name == name)
    }
}

/// Whether an input selects a file, as Git decides that.
fn selects(input: &str, path: &str) -> bool {
    match input.split_once('*') {
        Some((start, end)) => path.strip_prefix(start).is_some_and(|rest| rest.ends_with(end)),
        None => path.strip_prefix(input).is_some_and(|rest| rest.is_empty() || rest.starts_with('/')),
    }
}

#[test]
fn every_input_selects_a_file() {
    let table = Table::read();
    let files = files();
    let mut violations = Vec::new();

    for inputs in table.all(Kind::Inputs) {
        for input in inputs.items.iter().filter(|input| !input.starts_with(":!")) {
            if !files.iter().any(|file| selects(input, &file.path)) {
                violations.push(format!("{}: {input}", inputs.name));
            }
        }
    }

    assert_none("paths in .ci/inputs.sh that select no file:", violations);
}

#[test]
fn stages_and_groups_name_only_what_is_defined() {
    let table = Table::read();
    let mut violations = Vec::new();

    for stage in table.all(Kind::Stage) {
        let unknown = stage.items.iter().filter(|name| !table.has(Kind::Inputs, name));
        violations.extend(unknown.map(|name| format!("{} has the unknown inputs {name}", stage.name)));
    }

    for group in table.all(Kind::Group) {
        let unknown = group.items.iter().filter(|name| !table.has(Kind::Stage, name));
        violations.extend(unknown.map(|name| format!("{} has the unknown stage {name}", group.name)));
    }

    for inputs in table.all(Kind::Inputs) {
        if !table.all(Kind::Stage).any(|stage| stage.items.contains(&inputs.name)) {
            violations.push(format!("no stage has the inputs {}", inputs.name));
        }
    }

    assert_none("names in .ci/stages.sh and .ci/inputs.sh that do not match:", violations);
}

#[test]
fn inputs_of_a_section_include_the_sections_that_it_imports() {
    let table = Table::read();
    let files = files();
    let sections: Vec<_> = table.all(Kind::Inputs).filter(|set| set.name.starts_with("section-")).collect();
    let mut violations = Vec::new();

    for section in &sections {
        let scripts = files.iter().filter(|file| section.items.contains(&file.path));
        for line in scripts.flat_map(|script| script.text.lines()) {
            let Some(import) = line.strip_prefix("import ").or(line.strip_prefix("from ")) else { continue };
            let module = import.split(' ').next().unwrap_or_default();
            let path = format!("testbed/vm/replicated/{module}.py");

            let is_of_a_section = sections.iter().any(|other| other.items.contains(&path));
            if is_of_a_section && !section.items.contains(&path) {
                violations.push(format!("{} lacks {path}", section.name));
            }
        }
    }

    assert!(!sections.is_empty(), "the sections have other names");
    assert_none("sections in .ci/inputs.sh:", violations);
}

#[test]
fn every_stage_of_the_gate_depends_on_all_that_is_shipped() {
    let table = Table::read();
    let gate = table.all(Kind::Group).find(|group| group.name == "gate").expect("there is a gate");

    let stages = table.all(Kind::Stage).filter(|stage| gate.items.contains(&stage.name));
    let violations = stages.filter(|stage| !stage.items.iter().any(|inputs| inputs == "shipped"));
    assert_none("stages without the inputs `shipped`:", violations.map(|stage| stage.name.clone()).collect());
}

#[test]
fn stages_are_short() {
    let table = Table::read();
    let stages = table.all(Kind::Stage).filter(|stage| stage.name != LONG_STAGE);
    let violations = stages.filter(|stage| stage.minutes.is_none_or(|minutes| minutes > MAX_MINUTES));

    assert_none("stages that must be split:", violations.map(|stage| stage.name.clone()).collect());
}

#[test]
fn supported_rows_of_the_matrix_name_their_stages() {
    let table = Table::read();
    let page = fs::read_to_string(root().join("docs/reference/support.md")).expect("the matrix is there");
    let mut supported_rows = 0;
    let mut violations = Vec::new();

    for row in page.lines().filter(|line| line.starts_with("| ")) {
        let cells: Vec<&str> = row.split('|').map(str::trim).collect();
        let item = cells[1];
        let is_supported = cells[2].starts_with("Supported");
        let names: Vec<&str> = cells[3].split('`').skip(1).step_by(2).collect();

        if is_supported {
            supported_rows += 1;
        }
        if is_supported && names.is_empty() {
            violations.push(format!("{item} names no stage"));
        }

        let unknown =
            names.iter().filter(|name| !table.has(Kind::Stage, name) && !table.has(Kind::Group, name));
        violations.extend(unknown.map(|name| format!("{item} names the unknown stage {name}")));
    }

    assert!(supported_rows > 0, "the matrix has another form");
    assert_none("rows of docs/reference/support.md:", violations);
}
