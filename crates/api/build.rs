//! Generates the views, editors and enums of `api::typed` from the files in `crates/api/schema`.

use std::collections::{BTreeMap, BTreeSet};
use std::error::Error;
use std::fmt::Write;
use std::path::Path;
use std::{env, fs};

const FILES: [&str; 3] = ["schema/kubernetes-v1.35.schema", "schema/skein-v1.schema", "schema/views.schema"];

struct Field<'a> {
    name: &'a str,
    shape: &'a str,
    is_optional: bool,
    /// The field is unsupported, so its types need no views.
    is_unsupported: bool,
}

#[derive(Default)]
struct Schema<'a> {
    types: BTreeMap<&'a str, Vec<Field<'a>>>,
    kinds: Vec<&'a str>,
    views: Vec<&'a str>,
    enums: BTreeMap<&'a str, Vec<&'a str>>,
    /// The name of the enum, by `TYPE.FIELD`.
    enum_fields: BTreeMap<&'a str, &'a str>,
    optional: BTreeSet<&'a str>,
    /// The fields that also get a method that returns their JSON.
    with_json: BTreeSet<&'a str>,
}

fn main() -> Result<(), Box<dyn Error>> {
    let mut text = String::new();
    for file in FILES {
        println!("cargo::rerun-if-changed={file}");
        // A line that starts with `+` continues the previous one.
        text += &fs::read_to_string(file)?.replace("\n+", "");
    }

    let schema = Schema::read(&text)?;
    let names = schema.rust_names()?;

    let mut code = String::new();
    for (name, values) in &schema.enums {
        writeln!(code, "string_enum!({name}: {});", values.join(" "))?;
    }

    for name in names.keys() {
        schema.write_type(name, &names, &mut code)?;
    }

    let markers: String = names.values().map(|name| format!("pub enum {name} {{}}\n")).collect();
    writeln!(code, "mod marker {{\n{markers}}}")?;
    Ok(fs::write(Path::new(&env::var("OUT_DIR")?).join("typed.rs"), code)?)
}

impl<'a> Schema<'a> {
    fn read(text: &'a str) -> Result<Schema<'a>, String> {
        let mut schema = Schema::default();
        let mut current = "";
        for line in text.lines().filter(|line| !line.starts_with('#')) {
            match line.split_whitespace().collect::<Vec<_>>()[..] {
                [] => {}
                [name, shape, ref flags @ ..] if line.starts_with(' ') => {
                    let is_optional = flags.iter().any(|flag| flag.starts_with('#') && flag.ends_with('?'));
                    let is_unsupported = flags.contains(&"idle") || flags.contains(&"barred");
                    let field = Field { name, shape, is_optional, is_unsupported };
                    schema.types.entry(current).or_default().push(field);
                }
                [name] | [name, "map=atomic"] => current = name,
                ["kinds", ref names @ ..] => schema.kinds.extend(names),
                ["view", name] => schema.views.push(name),
                ["optional", ref fields @ ..] => schema.optional.extend(fields),
                ["json", ref fields @ ..] => schema.with_json.extend(fields),
                ["enum", name, ref rest @ ..] => {
                    let mut words = rest.iter().copied();
                    schema.enums.insert(name, words.by_ref().take_while(|word| *word != ":").collect());
                    schema.enum_fields.extend(words.map(|field| (field, name)));
                }
                _ => return Err(format!("invalid schema line: {line}")),
            }
        }

        for path in schema.optional.iter().chain(&schema.with_json).chain(schema.enum_fields.keys()) {
            let (name, field) = path.rsplit_once('.').unwrap_or_default();
            if !schema
                .types
                .get(name)
                .is_some_and(|fields| fields.iter().any(|candidate| candidate.name == field))
            {
                return Err(format!("views.schema names the unknown field {path}"));
            }
        }

        Ok(schema)
    }

    /// The Rust name of each type that gets a view. A name that an earlier group also uses gets its group as a prefix,
    /// unless it is that of a kind.
    fn rust_names(&self) -> Result<BTreeMap<&'a str, String>, String> {
        let mut names = BTreeMap::new();
        let mut pending = [&self.kinds[..], &self.views].concat();
        while let Some(name) = pending.pop() {
            let fields = self.types.get(name).ok_or_else(|| format!("unknown type {name}"))?;
            let [group, _, short_name] = name.split('.').collect::<Vec<_>>()[..] else {
                return Err(format!("invalid type name {name}: expected GROUP.VERSION.NAME"));
            };

            let exists_in_group =
                |other: &str| self.types.contains_key(format!("{other}.v1.{short_name}").as_str());
            let collides = (group != "core" && exists_in_group("core") && !self.kinds.contains(&name))
                || (group == "flowcontrol" && exists_in_group("rbac"))
                || (group == "apiextensions" && exists_in_group("admissionregistration"));
            let prefix = if collides { group[..1].to_uppercase() + &group[1..] } else { String::new() };
            if names.insert(name, prefix + short_name).is_none() {
                let shapes = fields.iter().filter(|field| !field.is_unsupported).map(|field| field.shape);
                let items = shapes.map(|shape| shape.trim_matches(['[', ']', '{', '}']));
                pending.extend(items.filter(|item| item.contains('.')));
            }
        }

        Ok(names)
    }

    fn write_type(&self, name: &str, names: &BTreeMap<&str, String>, code: &mut String) -> std::fmt::Result {
        let rust_name = &names[name];
        let mut getters = String::new();
        let mut editors = String::new();

        if self.kinds.contains(&name) {
            writeln!(getters, "pub const KIND: &'static Kind = Kind::builtin({name:?});")?;
            writeln!(getters, "pub const ID: GroupKind<'static> = Kind::builtin({name:?}).id();")?;
        }

        for field in &self.types[name] {
            let key = field.name;
            let method = method_name(field.name);

            let path = format!("{name}.{key}");
            let value = rust_type(field.shape, self.enum_fields.get(path.as_str()).copied(), names);
            let is_optional = field.is_optional || self.optional.contains(path.as_str());
            let getter_type = match value.as_str() {
                "&'a str" | "i64" | "bool" if is_optional => format!("Option<{value}>"),
                _ => value.clone(),
            };

            // Times are written as RFC 3339 text.
            let editor_type = if value == "Time<'a>" { "&'a str" } else { &value };
            writeln!(getters, "#[inline] pub fn {method}(self) -> {getter_type} {{ self.field({key:?}) }}")?;
            writeln!(
                editors,
                "#[inline] pub fn {method}<'a>(&mut self) -> Edit<'_, {editor_type}> {{ self.field({key:?}) }}"
            )?;

            if self.with_json.contains(path.as_str()) {
                let name = method.trim_end_matches('_');
                writeln!(
                    getters,
                    "#[inline] pub fn {name}_json(self) -> &'a Value {{ &self.json()[{key:?}] }}"
                )?;
            }
        }

        writeln!(code, "/// A view of `{name}`.\npub type {rust_name}<'a> = View<'a, marker::{rust_name}>;")?;
        writeln!(
            code,
            "impl<'a> {rust_name}<'a> {{\n{getters}}}\nimpl Edit<'_, {rust_name}<'_>> {{\n{editors}}}"
        )
    }
}

fn rust_type(shape: &str, enumeration: Option<&str>, names: &BTreeMap<&str, String>) -> String {
    let item = || rust_type(&shape[1..shape.len() - 1], enumeration, names);
    match shape {
        _ if shape.starts_with('[') => format!("List<'a, {}>", item()),
        _ if shape.starts_with('{') => format!("Map<'a, {}>", item()),
        "string" | "bytes" => enumeration.map_or("&'a str".into(), |name| format!("{name}<'a>")),
        "int32" | "int64" => "i64".into(),
        "bool" => "bool".into(),
        "time" | "microtime" => "Time<'a>".into(),
        "quantity" => "Amount<'a>".into(),
        "intorstring" => "IntOrString<'a>".into(),
        _ => format!("{}<'a>", names.get(shape).map_or("Opaque", String::as_str)),
    }
}

/// `podIPs` becomes `pod_ips`, and `type` becomes `type_`.
fn method_name(field: &str) -> String {
    let mut name = String::new();
    for (letter, previous) in field.chars().zip("_".chars().chain(field.chars())) {
        if letter.is_ascii_uppercase() && previous.is_ascii_lowercase() {
            name.push('_');
        }
        name.push(letter.to_ascii_lowercase());
    }

    if name == "type" { "type_".into() } else { name }
}
