//! In-place changes to single fields of a JSON document.

use std::marker::PhantomData;

use serde_json::Value;

use super::view::{List, Map, View};
use crate::object::{Object, as_map};

/// The location of a field of type `T` in a document.
///
/// Navigating changes nothing. A write creates the missing maps above its field, and a removal creates none.
#[must_use = "an editor changes nothing until one of its writing methods is called"]
pub struct Edit<'a, T> {
    root: &'a mut Value,
    path: Vec<&'a str>,
    field: PhantomData<T>,
}

impl<M> View<'_, M> {
    pub fn edit(object: &mut Object) -> Edit<'_, Self> {
        Self::edit_json(&mut object.0)
    }

    pub fn edit_json(value: &mut Value) -> Edit<'_, Self> {
        Edit::new(value, Vec::new())
    }
}

impl<'a, T> Edit<'a, T> {
    pub(super) fn new(root: &'a mut Value, path: Vec<&'a str>) -> Self {
        Edit { root, path, field: PhantomData }
    }

    pub(super) fn field<'b, U>(&'b mut self, name: &'b str) -> Edit<'b, U> {
        Edit::new(self.root, extended(&self.path, name))
    }

    /// Replaces the field with a JSON literal or with copied JSON, whose content is not type-checked.
    pub fn set_json(&mut self, value: impl Into<Value>) {
        *self.json_mut() = value.into();
    }

    /// Removes the field. Returns whether it existed.
    pub fn remove(&mut self) -> bool {
        remove(self.root, &self.path)
    }

    /// Removes the field if it is null, 0, false or empty, as Kubernetes omits such values.
    pub fn omit_if_empty(&mut self) {
        if find(self.root, &self.path).is_some_and(|value| is_empty(value)) {
            self.remove();
        }
    }

    /// The field's JSON. An absent field is inserted as null.
    pub fn json_mut(&mut self) -> &mut Value {
        create(self.root, &self.path)
    }
}

impl<T: Into<Value>> Edit<'_, T> {
    pub fn set(&mut self, value: T) {
        self.set_json(value);
    }

    /// Sets the field, or removes it if the value is absent, 0, false or empty.
    pub fn set_or_omit(&mut self, value: T) {
        match value.into() {
            value if is_empty(&value) => drop(self.remove()),
            value => self.set_json(value),
        }
    }

    /// Sets the field, unless the value is absent.
    pub fn set_if_present(&mut self, value: impl Into<Option<T>>) {
        if let Some(value) = value.into().map(T::into).filter(|value| !value.is_null()) {
            self.set_json(value);
        }
    }
}

impl<M> Edit<'_, View<'_, M>> {
    /// The current value.
    pub fn view(&self) -> View<'_, M> {
        View::new(self.path.iter().fold(&*self.root, |value, name| &value[*name]))
    }
}

impl<T> Edit<'_, Map<'_, T>> {
    pub fn key<'b>(&'b mut self, key: &'b str) -> Edit<'b, T> {
        self.field(key)
    }
}

impl<T> Edit<'_, List<'_, T>> {
    /// Appends an item, and creates the list if it is absent.
    pub fn push(&mut self, item: impl Into<Value>) {
        match self.json_mut() {
            Value::Array(items) => items.push(item.into()),
            other => *other = Value::Array(vec![item.into()]),
        }
    }

    /// An editor for each item.
    pub fn items(&mut self) -> impl Iterator<Item = Edit<'_, T>> {
        self.existing().into_iter().flatten().map(|item| Edit::new(item, Vec::new()))
    }

    fn existing(&mut self) -> Option<&mut Vec<Value>> {
        find(self.root, &self.path)?.as_array_mut()
    }
}

impl<M> Edit<'_, List<'_, View<'_, M>>> {
    /// Removes the items that `keep` rejects. The list stays even if it becomes empty.
    pub fn retain(&mut self, keep: impl Fn(View<'_, M>) -> bool) -> &mut Self {
        if let Some(items) = self.existing() {
            items.retain(|item| keep(View::new(item)));
        }
        self
    }
}

impl Edit<'_, List<'_, &str>> {
    /// Removes the items that `keep` rejects. The list stays even if it becomes empty.
    pub fn retain(&mut self, keep: impl Fn(&str) -> bool) -> &mut Self {
        if let Some(items) = self.existing() {
            items.retain(|item| item.as_str().is_some_and(&keep));
        }
        self
    }
}

fn extended<'a>(path: &[&'a str], name: &'a str) -> Vec<&'a str> {
    [path, &[name]].concat()
}

fn find<'a>(root: &'a mut Value, path: &[&str]) -> Option<&'a mut Value> {
    path.iter().try_fold(root, |value, name| value.get_mut(*name))
}

fn create<'a>(root: &'a mut Value, path: &[&str]) -> &'a mut Value {
    path.iter().fold(root, |value, name| as_map(value).entry(*name).or_insert(Value::Null))
}

fn remove(root: &mut Value, path: &[&str]) -> bool {
    let Some((name, parents)) = path.split_last() else { return false };
    find(root, parents).and_then(|parent| parent.as_object_mut()?.remove(*name)).is_some()
}

fn is_empty(value: &Value) -> bool {
    match value {
        Value::Null => true,
        Value::Bool(flag) => !flag,
        Value::Number(_) => *value == 0,
        Value::String(text) => text.is_empty(),
        Value::Array(items) => items.is_empty(),
        Value::Object(map) => map.is_empty(),
    }
}
