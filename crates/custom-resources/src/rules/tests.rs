//! The language, as a definition's rules see it.

use serde_json::{Value, json};

use crate::schema::Schema;

fn schema(rule: &str) -> Value {
    let text = json!({"type": "string", "maxLength": 100});
    let formatted = |format: &str| json!({"type": "string", "format": format});
    let list = |items: Value| json!({"type": "array", "maxItems": 10, "items": items});
    let mut set = list(text.clone());
    set["x-kubernetes-list-type"] = "set".into();

    json!({"type": "object", "x-kubernetes-validations": [{"rule": rule}], "properties": {
        "count": {"type": "integer"}, "ratio": {"type": "number"}, "text": text, "absent": text,
        "a-b.c/d__e": text, "namespace": text, "port": {"x-kubernetes-int-or-string": true},
        "wait": formatted("duration"), "at": formatted("date-time"), "day": formatted("date"), "data": formatted("byte"),
        "numbers": list(json!({"type": "integer"})), "set": set, "other": set,
        "labels": {"type": "object", "maxProperties": 10, "additionalProperties": text},
        "free": {"x-kubernetes-preserve-unknown-fields": true},
    }})
}

fn object() -> Value {
    json!({
        "apiVersion": "a.test/v1", "kind": "A", "metadata": {"name": "first"},
        "count": 3, "ratio": 2, "text": "héllo", "a-b.c/d__e": "x", "namespace": "n", "port": "50%", "wait": "1d",
        "at": "2024-03-01T10:00:00+01:00", "day": "2024-03-01", "data": "aGk=", "numbers": [3, 1, 2],
        "set": ["a", "b"], "other": ["b", "a"], "labels": {"a": "1", "b": "2"},
    })
}

/// The message of the first cause, from the definition or else from the object.
fn outcome(rule: &str) -> Option<String> {
    let schema = schema(rule);
    let refusal = Schema::check(&schema, "schema").into_iter().next();
    refusal
        .or_else(|| Schema::compile(&schema).validate(None, &object()).into_iter().next())
        .map(|cause| cause.message)
}

const TRUE_RULES: &str = r#"
self.count + 1 == 4 && self.ratio / 4.0 == 0.5 && self.count > self.ratio && -7 % 4 == -3 && 2u * 3u == 6u
self.metadata.name == 'first' && self.kind == 'A' && has(self.text) && !has(self.absent) && !has(self.labels.c)
self.a__dash__b__dot__c__slash__d__underscores__e == 'x' && self.__namespace__ == self.namespace
type(self.port) == string ? self.port.endsWith('%') : self.port < 100
self.wait == duration('24h') && self.at - self.day == duration('9h') && self.data == b'hi' && self.wait.getHours() == 24
self.at.getHours() == 9 && self.at.getHours('Asia/Tokyo') == 18 && self.at.getDate('-10:00') == 29 && self.at.getMonth() == 2
type(self.at) == google.protobuf.Timestamp && string(self.at - self.wait) == '2024-02-29T09:00:00Z'
(self.absent == 'x' || true) && !(self.absent == 'x' && false) && [0, 1].exists(n, 1 / n == 1)
self.numbers.all(n, n > 0) && self.numbers.exists_one(n, n > 2) && self.numbers.map(n, n > 1, n * 2) == [6, 4]
self.labels.filter(k, self.labels[k] == '2') == ['b'] && 'a' in self.labels && 2 in self.numbers && {1: 2}[1] == 2
self.labels.all(k, v, k < 'c' && int(v) > 0) && self.numbers.transformList(i, n, i > 0, i * n) == [1, 4]
self.labels.transformMap(k, v, k + v) == {'a': 'a1', 'b': 'b2'} && self.labels.transformMapEntry(k, v, {v: k})['2'] == 'b'
self.set == self.other && self.set + ['b', 'c'] == ['a', 'b', 'c'] && self.numbers != [1, 2, 3]
self.?absent.orValue('d') == 'd' && self.labels[?'a'].hasValue() && [?self.?absent, ?self.?text].size() == 1
self.?text.optMap(t, t.size()).value() == 5 && optional.none().or(optional.of(1)) == optional.of(1)
self.text.charAt(1) == 'é' && self.text.substring(1, 3) == 'él' && self.text.indexOf('l') == 2 && self.text.lastIndexOf('l', 2) == 2
' A,b '.trim().lowerAscii().split(',').join('-') == 'a-b' && 'aaa'.replace('a', 'b', 2) == 'bba' && 'abc'.split('', 2) == ['a', 'bc']
'%s has %d, %.1f%% %x'.format([['a'], 3, 2.25, 255]) == '["a"] has 3, 2.2% ff' && strings.quote('a"') == '"a\\""'
'a1b22'.findAll('\\d+') == ['1', '22'] && 'ab'.find('c') == '' && self.text.matches('^' + self.text) && matches('a', r'\w')
self.numbers.sum() == 6 && self.numbers.min() == 1 && !self.numbers.isSorted() && self.numbers.indexOf(2) == 2
self.numbers.sort() == lists.range(4).slice(1, 4) && self.numbers.sortBy(n, -n).reverse() == [[1, 2], [2, 3]].flatten().distinct()
sets.contains(self.set, ['a']) && sets.equivalent(self.set, self.other) && !sets.intersects(self.set, ['c'])
url('https://u@[::1]:80/a b?k=1&k=%32').getQuery() == {'k': ['1', '2']} && url('https://[::1]:80/').getHostname() == '::1' && !isURL('a')
cidr('10.0.0.1/8').containsIP('10.1.1.1') && cidr('10.0.0.1/8').masked().ip() == ip('10.0.0.0') && !isIP('::ffff:1.2.3.4')
ip.isCanonical('::1') && ['fe80::1'].all(ip, ip(ip).isLinkLocalUnicast() && ip.size() == 7)
quantity('1Gi').isGreaterThan(quantity('1G')) && quantity('500m').add(1).asApproximateFloat() == 1.5 && !isQuantity('1GB')
semver('1.0.0-rc.10').isGreaterThan(semver('1.0.0-rc.9')) && semver('v1.2', true).minor() == 2 && !isSemver('1.2')
type(ip('192.0.2.1')) == net.IP && type(cidr('10.0.0.0/8')) == net.CIDR && [1, 2][dyn(1u)] == 2 && 'a'.indexOf('a', 2) == -1
[1e21, 1234567.5, 123456.0, 0.0001, 0.00001, -1.0 / 0.0].map(n, string(n)).join(' ') == '1e+21 1.2345675e+06 123456 0.0001 1e-05 -Inf'
'%s'.format([[dyn(1.5), dyn(b'a'), dyn(duration('1s'))]]) == '[1.500000, b"a", duration("1s")]' && dyn([1, 2]).reverse()[0] == 2
!format.dns1123LabelPrefix().validate('a-').hasValue() && format.named('uuid').value().validate('a').hasValue()
"#;

#[test]
fn libraries_give_the_documented_results() {
    let failures: Vec<_> = TRUE_RULES.trim().lines().filter_map(outcome).collect();
    assert!(failures.is_empty(), "{failures:#?}");
}

#[test]
fn errors_name_the_mistake() {
    let deep_rule = format!("{}1 == 1", "1 + ".repeat(1500));
    let chain = format!("self.text{} == ''", ".trim()".repeat(900));
    let long_rule = "true && ".repeat(50_000) + "true";
    let brackets = "[".repeat(2000) + &"]".repeat(2000);
    for (rule, message) in [
        ("self.count == 4", "failed rule: self.count == 4"),
        ("self.absent == ''", "no such key: absent"),
        ("self.port > 1", "no such overload: '>' applied to (string, int)"),
        ("self.numbers[3] == 1", "index out of bounds"),
        ("9223372036854775807 + self.count > 0", "overflow"),
        ("self.typo == 1", "undefined field 'typo'"),
        ("has(self.free)", "undefined field 'free'"),
        ("has(self.metadata.labels)", "undefined field 'labels'"),
        ("other == 1", "undeclared reference to 'other'"),
        ("self.text.shout()", "the function 'shout' is not supported"),
        ("math.abs(1) == 1", "the function 'math.abs' is not supported"),
        ("self.count == 'a'", "no matching overload for '_==_' applied to '(int, string)'"),
        ("self.count.size() == 1", "no matching overload for 'size'"),
        ("self.count", "must evaluate to bool"),
        ("self.text.matches('(')", "invalid regular expression"),
        ("self.wait > duration('1d')", "invalid duration"),
        ("self.count ==", "compilation failed: 1:"),
        (&deep_rule, "nested more than 128 levels"),
        (&chain, "nested more than 128 levels"),
        (&long_rule, "exceed"),
        (&long_rule[..40_000], "more than 4096 tokens"),
        (&brackets, "recursion limit"),
    ] {
        let outcome = outcome(rule).unwrap_or_default();
        assert!(outcome.contains(message), "{}: {outcome}", &rule[..rule.len().min(50)]);
    }
}

#[test]
fn work_that_the_estimate_misses_stops_at_the_limit() {
    for rule in [
        "lists.range(9223372036854775807).size() > 0".to_string(),
        "lists.range(2000).all(a, lists.range(2000).all(b, a + b >= 0)) || true".into(),
        format!("dyn([1]){}.all(x, x == x)", ".map(x, [x, x])".repeat(50)),
        format!("dyn([self.text]){}.size() > 0", ".map(x, x + x)".repeat(50)),
        format!("dyn([self.text]){}.size() > 0", ".map(x, x.replace('', x))".repeat(9)),
        format!("'%s'.format([dyn([1]){}]) != ''", ".map(x, {1: x, 2: x})".repeat(50)),
    ] {
        let schema = Schema::compile(&schema(&rule));
        let causes = schema.validate(None, &object());
        assert!(causes.len() == 1 && causes[0].message.contains("cost limit"), "{rule}: {causes:?}");
    }
}

#[test]
fn damaged_rules_never_panic() {
    let mut count = 0;
    for rule in TRUE_RULES.trim().lines() {
        for (at, _) in rule.char_indices().step_by(3) {
            count += 1;
            let insertion =
                ["é", "'", "\\", "(", ".", "?", "0x", "\"\"\"", "`", "-", "{", ", 1", "b'\\"][count % 13];
            for damaged_rule in [rule[..at].to_string(), format!("{}{insertion}{}", &rule[..at], &rule[at..])]
            {
                let schema = schema(&damaged_rule);
                let causes =
                    [Schema::check(&schema, "s"), Schema::compile(&schema).validate(None, &object())];
                assert!(
                    causes.concat().iter().all(|cause| cause.reason != "InternalError"),
                    "{damaged_rule}"
                );
            }
        }
    }
}
