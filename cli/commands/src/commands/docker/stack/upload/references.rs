//! Finds where a Compose file refers to the machine that reads it. Compose substitutes variables only in values, so
//! they cannot add a key.

use serde_json::Value;

use super::UploadError;
use super::tree::Node;

/// The keys of a service or of its hooks that name a file, a directory or a program.
const LOCAL_KEYS: [&str; 6] = ["build", "credential_spec", "develop", "env_file", "label_file", "provider"];

/// Checks the file before Compose reads it.
pub fn check_file(root: &Node) -> Result<(), UploadError> {
    if !matches!(root, Node::Mapping(_)) {
        return Err(UploadError::NotAProject);
    }

    let mut found = Vec::new();
    for (section, content) in root.entries() {
        match section {
            "include" => found.push(section.into()),
            "services" => {
                for (name, service) in content.entries() {
                    find_local_keys(&format!("services.{name}"), service, &mut found);
                }
            }
            "secrets" | "configs" => {
                let from_files = content.entries().filter(|(_, source)| source.has("file"));
                found.extend(from_files.map(|(name, _)| format!("{section}.{name}.file")));
            }
            "name" | "version" | "networks" | "volumes" => {}
            _ if section.starts_with("x-") => {}
            // A newer Compose may read files for it.
            _ => return Err(UploadError::UnknownSection(section.into())),
        }
    }

    refuse_any(found)
}

fn find_local_keys(path: &str, service: &Node, found: &mut Vec<String>) {
    for (key, value) in service.entries() {
        if LOCAL_KEYS.contains(&key) {
            found.push(format!("{path}.{key}"));
        } else if key == "extends" && value.has("file") {
            found.push(format!("{path}.extends.file"));
        } else if let Node::Sequence(items) = value
            && !key.starts_with("x-")
        {
            for item in items {
                find_local_keys(&format!("{path}.{key}"), item, found);
            }
        }
    }
}

/// Refuses mounts of the project's folder, which does not exist. An absolute path is a node's, and the API decides
/// whether the user may mount it.
pub fn check_mounts(project: &Value) -> Result<(), UploadError> {
    let mut found = Vec::new();
    for (name, service) in entries(&project["services"]) {
        let mounts = service["volumes"].as_array().into_iter().flatten();
        let binds = mounts.filter(|mount| mount["type"] == "bind");
        let paths = binds.filter_map(|mount| relative_path(&mount["source"]));
        found.extend(paths.map(|path| format!("the mount of {path} in services.{name}")));
    }

    for (name, volume) in entries(&project["volumes"]) {
        let options = &volume["driver_opts"];
        if options["o"] == "bind" && relative_path(&options["device"]).is_some() {
            found.push(format!("volumes.{name}.driver_opts.device"));
        }
    }

    refuse_any(found)
}

/// The keys of the variables that services would inherit from the shell.
pub fn unset_variables(project: &Value) -> impl Iterator<Item = String> {
    entries(&project["services"]).flat_map(|(name, service)| {
        let unset = entries(&service["environment"]).filter(|(_, value)| value.is_null());
        unset.map(move |(variable, _)| format!("services.{name}.environment.{variable}"))
    })
}

fn entries(mapping: &Value) -> impl Iterator<Item = (&String, &Value)> {
    mapping.as_object().into_iter().flatten()
}

fn relative_path(path: &Value) -> Option<&str> {
    path.as_str().filter(|path| !path.starts_with('/'))
}

fn refuse_any(found: Vec<String>) -> Result<(), UploadError> {
    if found.is_empty() { Ok(()) } else { Err(UploadError::NeedsFiles(found)) }
}
