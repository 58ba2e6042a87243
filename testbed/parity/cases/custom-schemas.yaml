# The schemas of custom kinds: what a definition may declare, and pruning, defaults, validation and CEL rules.
.templates:
  - &root spec.versions.0.schema.openAPIV3Schema
  - &spec spec.versions.0.schema.openAPIV3Schema.properties.spec
  - &text {type: string}
  - &short {type: string, maxLength: 20}
  - &int {type: integer}
  - &define
    POST: /apis/apiextensions.k8s.io/v1/customresourcedefinitions
    body:
      kind: CustomResourceDefinition
      metadata: {name: "things.${namespace}.test"}
      spec:
        group: ${namespace}.test
        scope: Namespaced
        names: {plural: things, kind: Thing}
        versions: [{name: v1, served: true, storage: true, schema: {openAPIV3Schema: {type: object}}}]
    compare: [details.causes]
  - &accepted {<<: *define, POST: "/apis/apiextensions.k8s.io/v1/customresourcedefinitions?dryRun=All"}
  - &refused {<<: *accepted, status: 422}
  - &ready {GET: "${namespace}.test/v1/things", retry: true, compare: [items]}
  - &create {POST: "${namespace}.test/v1/things", body: {kind: Thing, metadata: {name: a}}, compare: [spec, details.causes]}
  - &valid {<<: *create, POST: "${namespace}.test/v1/things?dryRun=All"}
  - &invalid {<<: *valid, status: 422}
  - &patch {PATCH: "${namespace}.test/v1/things/a", type: merge, compare: [spec, details.causes]}
  - &keyed {type: array, maxItems: 9, x-kubernetes-list-type: map, x-kubernetes-list-map-keys: [name]}
  - &embedded {type: object, x-kubernetes-embedded-resource: true, x-kubernetes-preserve-unknown-fields: true}

structure:
  - {<<: *refused, set: {*spec : {description: a}}}
  - {<<: *refused, set: {*spec : {type: array}}}
  - {<<: *refused, set: {*spec : {type: text}}}
  - {<<: *refused, set: {*spec : {type: string, anyOf: [*text]}}}
  - {<<: *refused, set: {*spec : {type: string, pattern: "(?=a)"}}}
  - {<<: *refused, set: {*spec : {type: object, x-kubernetes-embedded-resource: true}}}
  - {<<: *refused, set: {*spec : {x-kubernetes-int-or-string: true, x-kubernetes-preserve-unknown-fields: true}}}
  - {<<: *refused, set: {*root : {type: string}}}
  - {<<: *refused, set: {*root : {type: object, additionalProperties: *text}}}
  - {<<: *refused, set: {*root : {type: object, nullable: true}}}
  - {<<: *refused, set: {*root : {type: object, anyOf: [{properties: {a: {minimum: 1}}}]}}}
  - {<<: *refused, set: {*root : {type: object, properties: {kind: *int}}}}
  - {<<: *refused, set: {*root : {type: object, properties: {metadata: {type: object, properties: {labels: {type: object}}}}}}}
  - {<<: *refused, set: {*root : {type: object, properties: {metadata: {type: object, description: a}}}}}
  - {<<: *accepted, set: {*root : {type: object, properties: {metadata: {type: object, properties: {name: *short}}}}}}
  - {<<: *accepted, set: {*root : {x-kubernetes-preserve-unknown-fields: true}}}
  - {<<: *accepted, set: {*spec : {type: object, anyOf: [{properties: {a: {minimum: 1}}}]}}}
  - {<<: *accepted, set: {*spec : {x-kubernetes-int-or-string: true, allOf: [{anyOf: [*int, *text]}]}}}
keywords:
  - {<<: *refused, set: {*spec : {$ref: "#/a"}}}
  - {<<: *refused, set: {*spec : {type: object, patternProperties: {a: *text}}}}
  - {<<: *refused, set: {*spec : {type: array, items: [*text]}}}
  - {<<: *refused, set: {*spec : {type: array, items: *text, uniqueItems: true}}}
  - {<<: *refused, set: {*spec : {type: object, properties: {a: *text}, additionalProperties: false}}}
  - {<<: *refused, set: {*spec : {type: object, x-kubernetes-preserve-unknown-fields: false}}}
  - {<<: *refused, set: {*spec : {type: string, x-kubernetes-map-type: atomic}}}
  - {<<: *accepted, set: {*spec : {type: object, properties: {a: *text}, additionalProperties: true}}}
  - {<<: *accepted, set: {*spec : {type: string, pattern: '^{[\w-.]+}\<$'}}}
list-types:
  - {<<: *refused, set: {*spec : {type: array, items: *text, x-kubernetes-list-type: bag}}}
  - {<<: *refused, set: {*spec : {type: array, items: {type: object}, x-kubernetes-list-type: set}}}
  - {<<: *refused, set: {*spec : {type: array, items: {type: object}, x-kubernetes-list-type: map}}}
  - {<<: *refused, set: {*spec : {type: array, items: {type: object}, x-kubernetes-list-map-keys: [a]}}}
  - {<<: *refused, set: {*spec : {<<: *keyed, items: *text}}}
  - {<<: *refused, set: {*spec : {<<: *keyed, items: {type: object}}}}
  - {<<: *refused, set: {*spec : {<<: *keyed, items: {type: object, properties: {name: *text}}}}}
  - {<<: *refused, set: {*spec : {<<: *keyed, items: {type: object, required: [name], properties: {name: {type: object}}}}}}
declared-defaults:
  - {<<: *refused, set: {*spec : {type: string, default: 1}}}
  - {<<: *refused, set: {*spec : {type: object, default: {a: 1}}}}
  - {<<: *refused, set: {*spec : {type: object, default: {}, required: [a], properties: {a: {type: integer, default: 1}}}}}
  - {<<: *refused, set: {*spec : {type: integer, default: 0, x-kubernetes-validations: [{rule: self > 0}]}}}
  - {<<: *refused, set: {*root : {type: object, properties: {kind: {type: string, default: A}}}}}
declared-rules:
  - {<<: *refused, set: {*spec : {type: object, x-kubernetes-validations: [{rule: has(self.a)}]}}}
  - {<<: *refused, set: {*spec : {type: integer, x-kubernetes-validations: [{rule: self == 'a'}, {rule: self}, {rule: self >}]}}}
  - {<<: *refused, set: {*spec : {type: string, x-kubernetes-validations: [{rule: self.shout()}, {rule: "self.matches('(')"}]}}}
  - {<<: *refused, set: {*spec : {type: integer, x-kubernetes-validations: [{rule: math.abs(self) > 0}, {rule: "cel.bind(a, 1, a > 0)"}]}}}
  - {<<: *refused, set: {*spec : {type: integer, x-kubernetes-validations: [{rule: ""}]}}}
  - {<<: *refused, set: {*spec : {type: integer, x-kubernetes-validations: [{rule: "true", message: "a\nb"}]}}}
  - {<<: *refused, set: {*spec : {type: integer, x-kubernetes-validations: [{rule: "true", messageExpression: self}]}}}
  - {<<: *refused, set: {*spec : {type: integer, x-kubernetes-validations: [{rule: "true", reason: Bad}]}}}
  - {<<: *refused, set: {*spec : {type: object, x-kubernetes-validations: [{rule: "true", fieldPath: .a}]}}}
  - {<<: *refused, set: {*spec : {type: integer, x-kubernetes-validations: [{rule: "true", optionalOldSelf: true}]}}}
  - {<<: *refused, set: {*spec : {type: array, items: {type: integer, x-kubernetes-validations: [{rule: self == oldSelf}]}}}}
  - {<<: *refused, set: {*spec : {x-kubernetes-preserve-unknown-fields: true, x-kubernetes-validations: [{rule: has(self.a)}]}}}
  - {<<: *refused, set: {*spec : {type: integer, x-kubernetes-validations: [{rule: "self > 0\n&& true", messageExpression: "'a'"}]}}}
rule-on-several-lines: {<<: *refused, set: {*spec : {type: integer, x-kubernetes-validations: [{rule: "self > 0\n&& true"}]}}}
dynamic-result: {<<: *refused, set: {*spec : {x-kubernetes-int-or-string: true, x-kubernetes-validations: [{rule: self}]}}}
estimated-cost:
  - {<<: *refused, set: {*spec : {type: array, items: *text, x-kubernetes-validations: &each [{rule: "self.all(a, a.contains('a'))"}]}}}
  - {<<: *accepted, set: {*spec : {type: array, maxItems: 31, items: *text, x-kubernetes-validations: *each}}}
  - {<<: *refused, set: {*spec : {type: array, maxItems: 32, items: *text, x-kubernetes-validations: *each}}}
  - {<<: *accepted, set: {*spec : {type: array, maxItems: 1290, items: *int, x-kubernetes-validations: &pairs [{rule: "self.all(a, self.all(b, a <= b))"}]}}}
  - {<<: *refused, set: {*spec : {type: array, maxItems: 1291, items: *int, x-kubernetes-validations: *pairs}}}
  - {<<: *refused, set: {*spec : {type: array, items: {<<: *short, x-kubernetes-validations: [{rule: "self.matches('^[a-z]+$')"}]}}}}
  - {<<: *accepted, set: {*spec : {type: array, items: {<<: *short, x-kubernetes-validations: [{rule: "self != 'a'"}]}}}}
pruning-and-defaults:
  - <<: *define
    set:
      *spec :
        type: object
        properties:
          open: {type: object, x-kubernetes-preserve-unknown-fields: true, properties: {closed: {type: object}}}
          any: {type: object, additionalProperties: true}
          pod: *embedded
          list: {type: array, items: {type: object, default: {a: 2}, properties: {a: {type: integer, default: 1}}}}
          map: {type: object, additionalProperties: {type: string, default: d}}
          plain: *text
          nullable: {type: string, nullable: true, default: d}
          nested: {type: object, default: {}, properties: {inner: {type: integer, default: 1}}}
  - *ready
  - {<<: *valid, set: {spec: {}, other: 1}}
  - {<<: *valid, set: {spec: {any: {a: {b: 1}, c: [{d: 1}], e: null}, open: {kept: {a: null}, closed: {a: 1}}}}}
  - {<<: *valid, set: {spec: {list: [{b: 1}, null], map: {a: null}, plain: null, nullable: null, nested: null}}}
  - {<<: *valid, set: {spec.pod: {apiVersion: v1, kind: Pod, metadata: {name: a, typo: 1}, spec: {a: 1}}}}
  - {<<: *invalid, set: {spec.pod: {kind: "1"}}}
  # kube-apiserver checks these fields in random order, so each has its own step.
  - {<<: *invalid, set: {spec.pod: {apiVersion: a/b/c, kind: Pod}}}
  - {<<: *invalid, set: {spec.pod: {apiVersion: v1, kind: Pod, metadata: {name: a/b, labels: {a: "-"}}}}}
values:
  - <<: *define
    set:
      *spec :
        type: object
        properties:
          int: {type: integer, format: int32, minimum: 1}
          number: {type: number, maximum: 5, exclusiveMaximum: true, multipleOf: 0.1}
          text: {type: string, minLength: 2, maxLength: 3, pattern: "^[aé]*$"}
          choice: {type: string, enum: [a, b], nullable: true}
          port: {x-kubernetes-int-or-string: true}
          quantity: {x-kubernetes-int-or-string: true, anyOf: [*int, *text], pattern: '^\d+$'}
          list: {type: array, minItems: 1, maxItems: 2, items: *int, x-kubernetes-list-type: set}
          keyed: {<<: *keyed, items: {type: object, required: [name], properties: {name: *text}}}
          map: {type: object, minProperties: 1, maxProperties: 2, additionalProperties: *int}
          one: &either {type: object, properties: {a: *int, b: *int}, oneOf: [{required: [a]}, {required: [b]}]}
          all: {type: integer, allOf: [{minimum: 1}, {maximum: 3}], not: {enum: [2]}}
          some: {type: string, anyOf: [{format: ipv4}, {format: ipv6}]}
  - *ready
  - {<<: *valid, set: {spec: {int: 1, number: 0.3, text: ééé, port: a, quantity: 1, list: [1, 2], one: {a: 1}, all: 3, some: "::1"}}}
  - {<<: *invalid, set: {spec.int: "1"}}
  - {<<: *invalid, set: {spec.int: 0}}
  - {<<: *invalid, set: {spec.int: 1.5}}
  - {<<: *valid, set: {spec.int: 3000000000}}
  - {<<: *invalid, set: {spec.number: 5.0}}
  - {<<: *invalid, set: {spec.number: 0.35}}
  - {<<: *invalid, set: {spec.text: bbbb}}
  - {<<: *invalid, set: {spec.text: b}}
  - {<<: *invalid, set: {spec.text: bb}}
  - {<<: *invalid, set: {spec.choice: c}}
  - {<<: *invalid, set: {spec: {choice: null}}}
  - {<<: *invalid, set: {spec.port: true}}
  - {<<: *invalid, set: {spec.quantity: a}}
  - {<<: *invalid, set: {spec.list: []}}
  - {<<: *invalid, set: {spec.list: [1, 1, 1]}}
  - {<<: *invalid, set: {spec.list: [null]}}
  - {<<: *invalid, set: {spec.keyed: [{name: a}, {name: a}]}}
  - {<<: *invalid, set: {spec.keyed: [{}]}}
  - {<<: *invalid, set: {spec.map: {}}}
  - {<<: *invalid, set: {spec.map: {a: b}}}
  - {<<: *invalid, set: {spec.map: {a: 1, b: 2, c: 3}}}
  - {<<: *invalid, set: {spec.one: {}}}
  - {<<: *invalid, set: {spec.one: {a: 1, b: 1}}}
  - {<<: *invalid, set: {spec.all: 4}}
  - {<<: *invalid, set: {spec.all: 2}}
  - {<<: *invalid, set: {spec.some: a}}
formats:
  - <<: *define
    set:
      *spec :
        type: object
        properties:
          byte: {type: string, format: byte}
          cidr: {type: string, format: cidr}
          date: {type: string, format: date}
          time: {type: string, format: date-time}
          duration: {type: string, format: duration}
          email: {type: string, format: email}
          host: {type: string, format: hostname}
          ip: {type: string, format: ipv4}
          uri: {type: string, format: uri}
          uuid: {type: string, format: uuid}
  - *ready
  - <<: *valid
    set:
      spec: {byte: aGk=, cidr: 10.0.0.1/8, date: "2024-02-29", time: "2024-02-29t10:00:00.5+01:00", duration: 3 days, email: a@b,
        host: a-1.example.org, ip: 010.0.0.1, uri: /a, uuid: 123e4567e89b42d3a456426614174000}
  - {<<: *invalid, set: {spec.byte: aGk}}
  - {<<: *invalid, set: {spec.cidr: 10.0.0.0/33}}
  - {<<: *invalid, set: {spec.date: "2023-02-29"}}
  - {<<: *invalid, set: {spec.time: "2024-02-29T10:00Z"}}
  - {<<: *invalid, set: {spec.duration: "3"}}
  - {<<: *invalid, set: {spec.email: a b@c}}
  - {<<: *invalid, set: {spec.host: a_b}}
  - {<<: *invalid, set: {spec.uri: a/b}}
  - {<<: *invalid, set: {spec.byte: ""}}
rules:
  - <<: *define
    set:
      *spec :
        type: object
        properties:
          size: {type: integer, x-kubernetes-validations: [{rule: self > 0, reason: FieldValueForbidden, messageExpression: "'small'"}]}
          limits: {type: object, maxProperties: 5, additionalProperties: {type: integer, x-kubernetes-validations: [{rule: self < 9}]}}
          a: *int
          b: *int
        x-kubernetes-validations:
          - {rule: "!has(self.a) || self.a < self.b", fieldPath: ".limits['a.b']", reason: FieldValueRequired}
  - *ready
  - {<<: *invalid, set: {spec.size: 0}}
  - {<<: *invalid, set: {spec.limits.k: 9}}
  - {<<: *invalid, set: {spec: {a: 2, b: 1}}}
  - {<<: *invalid, set: {spec.a: 2}}
  - {<<: *invalid, set: {spec: {size: 0, a: b}}}
transitions:
  - <<: *define
    set:
      *spec :
        type: object
        properties:
          first: {type: integer, x-kubernetes-validations: [{rule: oldSelf.hasValue() || self == 0, optionalOldSelf: true}]}
          set: {type: array, maxItems: 9, items: *int, x-kubernetes-list-type: set, x-kubernetes-validations: [{rule: self == oldSelf}]}
          keyed:
            <<: *keyed
            items: {type: object, required: [name], properties: {name: *text, size: {type: integer, x-kubernetes-validations: [{rule: self >= oldSelf}]}}}
  - *ready
  - {<<: *invalid, set: {spec.first: 1}}
  - {<<: *create, set: {spec: {first: 0, set: [1, 2], keyed: [{name: a, size: 2}]}}}
  - {<<: *patch, body: {spec: {first: 1, set: [2, 1], keyed: [{name: b, size: 1}, {name: a, size: 3}]}}}
  - {<<: *patch, body: {spec: {keyed: [{name: a, size: 2}]}}, status: 422}
  - {<<: *patch, body: {spec: {set: [1, 3]}}, status: 422}
ratcheting:
  - {<<: *define, set: {*spec : {type: object, properties: {a: *int, b: *int, list: {type: array, items: *int}}}}}
  - *ready
  - {<<: *create, set: {spec: {a: 9, list: [9]}}}
  - PATCH: /apis/apiextensions.k8s.io/v1/customresourcedefinitions/things.${namespace}.test
    type: json
    body:
      - {op: add, path: /spec/versions/0/schema/openAPIV3Schema/properties/spec/properties/a/maximum, value: 5}
      - {op: add, path: /spec/versions/0/schema/openAPIV3Schema/properties/spec/properties/list/items/maximum, value: 5}
    compare: []
  - {<<: *invalid, set: {metadata.name: b, spec.a: 9}, retry: true}
  - {<<: *patch, body: {spec: {b: 1}}}
  - {<<: *patch, body: {spec: {a: 8}}, status: 422}
  - {<<: *patch, body: {spec: {list: [9, 1]}}, status: 422}
# Each rule holds on both servers.
libraries:
  - <<: *define
    set:
      *spec :
        type: object
        properties:
          count: *int
          ratio: {type: number}
          text: *short
          absent: *short
          a-b.c/d__e: *short
          namespace: *short
          port: {x-kubernetes-int-or-string: true}
          wait: {type: string, format: duration}
          at: {type: string, format: date-time}
          day: {type: string, format: date}
          data: {type: string, format: byte}
          numbers: {type: array, maxItems: 9, items: *int}
          set: {type: array, maxItems: 9, items: *short, x-kubernetes-list-type: set}
          labels: {type: object, maxProperties: 9, additionalProperties: *short}
        x-kubernetes-validations:
          - rule: |-
              self.count + 1 == 4 && self.ratio / 4.0 == 0.5 && self.count > self.ratio && -7 % 4 == -3 && 2u * 3u == 6u
          - rule: |-
              has(self.text) && !has(self.absent) && !has(self.labels.c)
          - rule: |-
              self.a__dash__b__dot__c__slash__d__underscores__e == 'x' && self.__namespace__ == self.namespace
          - rule: |-
              type(self.port) == string ? self.port.endsWith('%') : self.port < 100
          - rule: |-
              self.wait == duration('24h') && self.at - self.day == duration('9h') && self.data == b'hi' && self.wait.getHours() == 24
          - rule: |-
              self.at.getHours() == 9 && self.at.getHours('Asia/Tokyo') == 18 && self.at.getDate('-10:00') == 29 && self.at.getMonth() == 2
          - rule: |-
              type(self.at) == google.protobuf.Timestamp && self.at - self.wait == timestamp('2024-02-29T09:00:00Z')
          - rule: |-
              (self.absent == 'x' || true) && !(self.absent == 'x' && false) && [0, 1].exists(n, 1 / n == 1)
          - rule: |-
              self.numbers.all(n, n > 0) && self.numbers.exists_one(n, n > 2) && self.numbers.map(n, n > 1, n * 2) == [6, 4]
          - rule: |-
              self.labels.filter(k, self.labels[k] == '2') == ['b'] && 'a' in self.labels && 2 in self.numbers && {1: 2}[1] == 2
          - rule: |-
              self.labels.all(k, v, k < 'c' && int(v) > 0) && self.numbers.transformList(i, n, i > 0, i * n) == [1, 4]
          - rule: |-
              self.labels.transformMap(k, v, k + v) == {'a': 'a1', 'b': 'b2'} && self.labels.transformMapEntry(k, v, {v: k})['2'] == 'b'
          - rule: |-
              self.set == ['b', 'a'] && self.set + ['b', 'c'] == ['a', 'b', 'c'] && self.numbers != [1, 2, 3]
          - rule: |-
              self.?absent.orValue('d') == 'd' && self.labels[?'a'].hasValue() && [?self.?absent, ?self.?text].size() == 1
          - rule: |-
              self.?text.optMap(t, t.size()).value() == 5 && optional.none().or(optional.of(1)) == optional.of(1)
          - rule: |-
              self.text.charAt(1) == 'é' && self.text.substring(1, 3) == 'él' && self.text.indexOf('l') == 2 && self.text.lastIndexOf('l', 2) == 2
          - rule: |-
              ' A,b '.trim().lowerAscii().split(',') == ['a', 'b'] && self.set.join('-') == 'a-b' && 'aaa'.replace('a', 'b', 2) == 'bba' && 'abc'.split('', 2) == ['a', 'bc']
          - rule: |-
              '%s has %d, %.1f%% %x'.format([['a'], 3, 2.25, 255]) == '["a"] has 3, 2.2% ff' && strings.quote('a"') == '"a\\""'
          - rule: |-
              'a1b22'.findAll('\\d+') == ['1', '22'] && 'ab'.find('c') == '' && self.text.matches('^' + self.text) && matches('a', r'\w')
          - rule: |-
              self.numbers.sum() == 6 && self.numbers.min() == 1 && !self.numbers.isSorted() && self.numbers.indexOf(2) == 2
          - rule: |-
              sets.contains(self.set, ['a']) && sets.equivalent(self.set, ['b', 'a']) && !sets.intersects(self.set, ['c'])
          - rule: |-
              url('https://u@[::1]:80/a b?k=1&k=%32').getQuery() == {'k': ['1', '2']} && url('https://[::1]:80/').getHostname() == '::1' && !isURL('a')
          - rule: |-
              cidr('10.0.0.1/8').containsIP('10.1.1.1') && cidr('10.0.0.1/8').masked().ip() == ip('10.0.0.0') && !isIP('::ffff:1.2.3.4')
          - rule: |-
              ip.isCanonical('::1') && ['fe80::1'].all(ip, ip(ip).isLinkLocalUnicast() && ip.size() == 7)
          - rule: |-
              quantity('1Gi').isGreaterThan(quantity('1G')) && quantity('500m').add(1).asApproximateFloat() == 1.5 && !isQuantity('1GB')
          - rule: |-
              semver('1.0.0-rc.10').isGreaterThan(semver('1.0.0-rc.9')) && semver('v1.2', true).minor() == 2 && !isSemver('1.2')
          - rule: |-
              !format.dns1123LabelPrefix().validate('a-').hasValue() && format.named('uuid').value().validate('a').hasValue()
  - *ready
  - <<: *valid
    set:
      spec: {count: 3, ratio: 2, text: héllo, a-b.c/d__e: x, namespace: "n", port: 50%, wait: 1d, at: "2024-03-01T10:00:00+01:00",
        day: "2024-03-01", data: aGk=, numbers: [3, 1, 2], set: [a, b], labels: {a: "1", b: "2"}}
