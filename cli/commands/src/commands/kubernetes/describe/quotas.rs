//! The layouts of a ResourceQuota, a LimitRange and the Namespace that they apply to.

use std::collections::BTreeSet;

use serde_json::Value;

use super::page::{self, Page, items, plain, text_at};

fn keys(map: &Value) -> impl Iterator<Item = &String> {
    map.as_object().into_iter().flat_map(|map| map.keys())
}

fn or_dash(value: &Value) -> String {
    if value.is_null() { "-".into() } else { plain(value) }
}

fn usage(page: &mut Page, label: &str, quota: &Value) {
    let hard = &quota["spec"]["hard"];
    let used = &quota["status"]["used"];
    let rows: Vec<_> =
        keys(hard).map(|name| vec![name.clone(), or_dash(&used[name]), plain(&hard[name])]).collect();
    page.table(0, label, &["Resource", "Used", "Hard"], &rows);
}

fn limits(page: &mut Page, label: &str, range: &Value) {
    const FIELDS: [&str; 5] = ["min", "max", "defaultRequest", "default", "maxLimitRequestRatio"];

    let rows = items(range, "/spec/limits").iter().flat_map(|item| {
        let names: BTreeSet<&String> = FIELDS.iter().flat_map(|field| keys(&item[field])).collect();
        let row = |name: &String| {
            [vec![plain(&item["type"]), name.clone()], FIELDS.map(|field| or_dash(&item[field][name])).into()]
                .concat()
        };
        names.into_iter().map(row).collect::<Vec<_>>()
    });

    let headers =
        ["Type", "Resource", "Min", "Max", "Default Request", "Default Limit", "Max Limit/Request Ratio"];
    page.table(0, label, &headers, &rows.collect::<Vec<_>>());
}

fn page_with_metadata(object: &Value) -> Page {
    let mut page = Page::default();
    page::name_and_namespace(&mut page, object);
    page::labels(&mut page, object);
    page
}

pub fn quota(object: &Value) -> Page {
    let mut page = page_with_metadata(object);
    page.optional_field(0, "Scopes", &object["spec"]["scopes"]);
    page.optional_field(0, "Scope Selector", &object["spec"]["scopeSelector"]["matchExpressions"]);
    usage(&mut page, "Resources", object);
    page
}

pub fn limit_range(object: &Value) -> Page {
    let mut page = page_with_metadata(object);
    limits(&mut page, "Limits", object);
    page
}

pub fn namespace(object: &Value, quotas: &[Value], ranges: &[Value]) -> Page {
    let mut page = page_with_metadata(object);
    page.field(0, "Status", text_at(object, "/status/phase"));

    if !items(object, "/status/conditions").is_empty() {
        page::conditions(
            &mut page,
            object,
            &[("Type", "type"), ("Status", "status"), ("Message", "message")],
        );
    }

    for quota in quotas.iter() {
        usage(&mut page, &format!("ResourceQuota {}", text_at(quota, "/metadata/name")), quota);
    }

    for range in ranges.iter() {
        limits(&mut page, &format!("LimitRange {}", text_at(range, "/metadata/name")), range);
    }

    page
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_namespace_shows_its_quotas_and_limits() {
        let quota = json!({"metadata": {"name": "q"}, "spec": {"hard": {"pods": "6"}}, "status": {"used": {"pods": "2"}}});
        let range = json!({"metadata": {"name": "r"}, "spec": {"limits": [{"type": "Container", "max": {"memory": "64Mi"}}]}});
        let text = namespace(&json!({"metadata": {"name": "shop"}}), &[quota], &[range]).text();
        let text = text.split_whitespace().collect::<Vec<_>>().join(" ");
        assert!(
            text.contains("pods 2 6 LimitRange r:") && text.ends_with("Container memory - 64Mi - - -"),
            "{text}"
        );
    }
}
