//! Valid scenario files are read as written, and invalid ones are rejected at the right line.

use super::*;

const PROBES: &str = "probes:\n  - http: http://any-node:30080\n";

fn examples() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../examples/scenarios")
}

#[test]
fn the_shipped_scenarios_are_valid() {
    let files = fs::read_dir(examples()).unwrap().map(|entry| entry.unwrap().path());
    let files: Vec<_> = files.filter(|path| path.extension().is_some_and(|end| end == "yaml")).collect();
    assert_eq!(files.len(), 6);

    for path in files {
        assert!(!Scenario::read(&path, &Site::testbed(None)).unwrap().timeline.is_empty());
    }
}

#[test]
fn errors_name_their_line() {
    for (text, line, message) in [
        ("nodes: 3\nbudgte: 5s", 4, "unknown key 'budgte'"),
        ("nodes: 3\nnodes: 4", 4, "appears twice"),
        ("nodes: 0", 3, "from 1 to"),
        ("budget: 5", 3, "invalid duration '5'"),
        ("budget:\n  total: 1s\n  longest: -1s", 5, "invalid duration"),
        ("timeline:\n- at: 1s\n  do: explode host1", 5, "explode"),
        ("timeline:\n- {at: 1s, do: heal}\n- {at: 2s, do: kill host4}", 5, "unknown node 'host4'"),
        ("timeline:\n- {at: 1s, do: drain web}", 4, "unknown node 'web'"),
        ("timeline:\n- {at: 2s, do: heal}\n- {at: 1s, do: heal}", 5, "earlier"),
        ("timeline:\n- {at: 2s, do: heal}\nduration: 1s", 5, "later than the last step"),
        ("timeline:\n- at: 1s", 4, "'do' is missing"),
        ("manifests:\n- apps/web.yaml\n- missing.yaml", 5, "cannot read"),
        ("images: [nginx]", 3, "no image archive"),
        ("images:\n- tag: a\n  build: apps", 5, "no Dockerfile"),
        ("setup: [kill host1]", 3, "only skein commands"),
        ("setup: [get nodes]", 3, "start the line with 'skein'"),
        ("setup: [skein get pods | grep web]", 3, "not run in a shell"),
        ("timeline:\n- {at: 1s, do: partition host1 host2,host3}", 4, "quote a step"),
        ("  - tcp: localhost:80", 3, "use any-node"),
        ("  - tcp: db", 3, "HOST:PORT"),
        ("  - tcp: db:1\n    from: outside", 4, "only inside"),
        ("  - http: http://host9/", 3, "unknown node"),
        ("  - http: http://web/", 3, "two probes"),
        ("---\nkind: Pod", 4, "one YAML document"),
    ] {
        let error = Scenario::parse(&format!("{PROBES}{text}\n"), "test", &examples(), &Site::testbed(None))
            .unwrap_err();
        assert!(error.line == line && error.message.contains(message), "{text}: {error}");
    }
}

#[test]
fn a_step_can_name_a_node_that_an_earlier_step_added() {
    let text = format!("{PROBES}timeline:\n- {{at: 0, do: add}}\n- {{at: 1m30s, do: kill host4}}");
    assert_eq!(
        Scenario::parse(&text, "test", &examples(), &Site::testbed(None)).unwrap().duration,
        Duration::from_secs(100)
    );
}

#[test]
fn files_saved_on_windows_are_read() {
    let text = format!("\u{feff}name: café\n{PROBES}  - dns: web\n").replace('\n', "\r\n");
    for bytes in [text.as_bytes().to_vec(), text.encode_utf16().flat_map(u16::to_le_bytes).collect()] {
        let file = tempfile::NamedTempFile::new().unwrap();
        fs::write(&file, bytes).unwrap();
        let scenario = Scenario::read(file.path(), &Site::testbed(None)).unwrap();
        let origins: Vec<_> = scenario.probes.iter().map(|(probe, _)| probe.from).collect();
        assert_eq!((scenario.name.as_str(), origins), ("café", vec![Origin::Outside, Origin::Cluster]));
    }
}
