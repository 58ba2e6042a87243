//! Formats values as text, and validates text against named formats.

use api::names::{self, NameForm};

use super::standard::to_text;
use crate::rules::function::Cost::{Fixed, Reads};
use crate::rules::function::{Function, function};
use crate::rules::value::{Error, Evaluated, Meter, Val, failed, no_overload};
use crate::schema::formats::Format;

macro_rules! functions {
    ($($name:literal),*) => {
        const NAMES: &[&str] = &[$($name),*];

        pub const FUNCTIONS: &[Function] = &[
            function("format", "string.(list<dyn>) string", Reads, format),
            function("strings.quote", "(string) string", Reads, |args, meter| Val::string(&quote(args[0].text()?), meter)),
            function("validate", "Format.(string) optional<list<string>>", Reads, validate),
            function("format.named", "(string) optional<Format>", Fixed, named),
            $(function(concat!("format.", $name), "() Format", Fixed, |_, _| Ok(Val::Format($name)))),*
        ];
    };
}

functions!(
    "dns1123Label",
    "dns1123Subdomain",
    "dns1035Label",
    "dns1123LabelPrefix",
    "dns1123SubdomainPrefix",
    "dns1035LabelPrefix",
    "qualifiedName",
    "labelValue",
    "uri",
    "uuid",
    "byte",
    "date",
    "datetime"
);

fn named<'a>(args: &[Val<'a>], _: &Meter) -> Evaluated<'a> {
    let format_name = args[0].text()?;
    Ok(Val::optional(NAMES.iter().find(|name| **name == format_name).map(|name| Val::Format(name))))
}

fn validate<'a>(args: &[Val<'a>], meter: &Meter) -> Evaluated<'a> {
    let [Val::Format(name), Val::String(text)] = args else { return Err(no_overload()) };
    // A prefix may end in a dash, because something is appended to it.
    let (name, text) = match (name.strip_suffix("Prefix"), text.strip_suffix('-')) {
        (Some(name), Some(start)) if !start.is_empty() => (name, format!("{start}a")),
        (base, _) => (base.unwrap_or(name), text.to_string()),
    };
    let problem_unless = |is_valid: bool| (!is_valid).then(|| format!("must be a valid {name}"));

    let problem = match name {
        "dns1123Label" => names::problem(NameForm::Label, &text).map(String::from),
        "dns1123Subdomain" => names::problem(NameForm::Subdomain, &text).map(String::from),
        "dns1035Label" => names::problem(NameForm::ServiceLabel, &text).map(String::from),
        "qualifiedName" => problem_unless(names::is_label_key(&text)),
        "labelValue" => problem_unless(names::is_label_value(&text)),
        _ => problem_unless(Format::named(name).is_some_and(|format| format.accepts(&text))),
    };

    Ok(Val::optional(problem.map(|why| Val::list([Val::string(&why, meter)], meter)).transpose()?))
}

fn quote(text: &str) -> String {
    let mut quoted = String::from('"');
    for character in text.chars() {
        match "\x07\x08\x0c\n\r\t\x0b\\\"".find(character) {
            Some(index) => quoted.extend(["\\", &"abfnrtv\\\""[index..=index]]),
            None => quoted.push(character),
        }
    }

    quoted + "\""
}

fn format<'a>(args: &[Val<'a>], meter: &Meter) -> Evaluated<'a> {
    let mut rest = args[0].text()?;
    let mut values = args[1].items(meter)?;
    let mut out = String::new();
    while let Some((before, after)) = rest.split_once('%') {
        out.push_str(before);
        let clause = after.trim_start_matches(|c: char| c == '.' || c.is_ascii_digit());
        // As in printf, the default precision is 6.
        let precision = after[..after.len() - clause.len()].strip_prefix('.').map_or(Ok(6), str::parse::<u8>);
        let precision = precision.map_err(|_| failed("invalid precision in format"))?;
        let verb = clause.chars().next().ok_or_else(|| failed("the format ends in '%'"))?;
        rest = &clause[verb.len_utf8()..];

        let formatted = match verb {
            '%' => "%".into(),
            _ => {
                let value = values.next().ok_or_else(|| failed("too few arguments for the format"))??;
                format_one(verb, precision.into(), &value, meter)?
            }
        };

        meter.charge_bytes(formatted.len() + 10)?;
        out.push_str(&formatted);
    }

    Val::string(&(out + rest), meter)
}

fn format_one(verb: char, precision: usize, value: &Val, meter: &Meter) -> Result<String, Error> {
    let integer = match value {
        Val::Int(number) => Some(i128::from(*number)),
        Val::Uint(number) => Some(i128::from(*number)),
        Val::Bool(value) if verb == 'b' => Some(i128::from(*value)),
        _ => None,
    };

    let to_hex = |bytes: &[u8]| meter.charge(bytes.len() as u64).map(|()| hex::encode(bytes));
    let sign = if integer.is_some_and(i128::is_negative) { "-" } else { "" };
    Ok(match (verb, value, integer.map(i128::abs)) {
        ('s', ..) => display(value, false, meter)?,
        ('X', ..) => format_one('x', precision, value, meter)?.to_uppercase(),
        ('d', _, Some(number)) => format!("{sign}{number}"),
        ('b', _, Some(number)) => format!("{sign}{number:b}"),
        ('o', _, Some(number)) => format!("{sign}{number:o}"),
        ('x', _, Some(number)) => format!("{sign}{number:x}"),
        ('x', Val::String(text), _) => to_hex(text.as_bytes())?,
        ('x', Val::Bytes(bytes), _) => to_hex(bytes)?,
        ('f', Val::Double(number), _) => format!("{number:.precision$}"),
        ('e', Val::Double(number), _) => format!("{number:.precision$e}"),
        _ => return Err(failed(format!("cannot format a {} with %{verb}", value.type_name()))),
    })
}

/// Inside lists and maps, values are written as literals.
fn display(value: &Val, is_nested: bool, meter: &Meter) -> Result<String, Error> {
    let rendering = match value {
        Val::Null => "null".into(),
        Val::Type(name) => name.to_string(),
        Val::String(text) if is_nested => quote(text),
        Val::Double(number) if is_nested && number.is_finite() => format!("{number:.6}"),
        Val::Bytes(_) if is_nested => format!("b{}", quote(&to_text(value)?)),
        Val::Duration(_) if is_nested => format!("duration({})", quote(&to_text(value)?)),
        Val::Timestamp(_) if is_nested => format!("timestamp({})", quote(&to_text(value)?)),
        _ if value.list_len().is_some() => {
            let items = value.items(meter)?.map(|item| display(&item?, true, meter));
            format!("[{}]", items.collect::<Result<Vec<_>, _>>()?.join(", "))
        }
        _ if value.map_len().is_some() => {
            let entries = value.entries(meter)?.map(|entry| {
                let (key, value) = entry?;
                Ok(format!("{}:{}", display(&key, true, meter)?, display(&value, true, meter)?))
            });
            format!("{{{}}}", entries.collect::<Result<Vec<_>, Error>>()?.join(", "))
        }
        _ => to_text(value)?,
    };

    meter.charge_bytes(rendering.len() + 30).map(|()| rendering)
}
