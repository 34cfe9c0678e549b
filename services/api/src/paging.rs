//! Searches, sorts and paginates listings.
//!
//! A cursor holds the sort keys of a page's last item, and not its index, so it stays valid when items come and go.

use crate::answer::ApiError;
use admin_cluster::Error;
use base64::Engine;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use meta::image_order::{ImageSearch, SortValue};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::cmp::Ordering;
use std::collections::BTreeMap;

const DEFAULT_PAGE_ITEMS: usize = 100;
const PAGE_ITEMS_MAX: usize = 1000;

/// The fields by which the items of a listing are sorted and searched.
#[derive(Clone, Copy)]
pub(crate) struct ListingFields {
    /// The first of these is the default, which descends if it begins with `-`. It also breaks ties in the others.
    pub sortable: &'static [&'static str],
    pub searchable: &'static [&'static str],
}

impl ListingFields {
    fn sort_fields(&self) -> impl Iterator<Item = &'static str> {
        self.sortable.iter().map(|field| field.trim_start_matches('-'))
    }
}

/// Which part of a listing is wanted.
#[derive(Deserialize, JsonSchema)]
pub(crate) struct Paging {
    /// The maximum number of items on the page: 100 by default.
    #[schemars(range(min = 1, max = PAGE_ITEMS_MAX))]
    limit: Option<usize>,
    /// The value of `next` from the previous page.
    after: Option<String>,
    /// List only items whose name or a similar field contains this text, ignoring case.
    search: Option<String>,
    /// The field to sort by. Put `-` in front of it for descending order.
    sort: Option<String>,
}

impl Paging {
    fn limit(&self) -> Result<usize, ApiError> {
        let limit = self.limit.unwrap_or(DEFAULT_PAGE_ITEMS);
        if !(1..=PAGE_ITEMS_MAX).contains(&limit) {
            return Err(ApiError::invalid(format!("limit is a number from 1 to {PAGE_ITEMS_MAX}")));
        }
        Ok(limit)
    }

    fn search_text(&self) -> String {
        self.search.as_deref().unwrap_or("").to_lowercase()
    }

    /// The search by which a node finds this page of the images.
    pub fn of_images(&self, order: ListingFields) -> Result<ImageSearch, ApiError> {
        let sort = Sort::parse(order, self.sort.as_deref())?;
        let field = serde_json::from_value(sort.name.trim_start_matches('-').into()).map_err(Error::from)?;

        let after = match self.after.as_ref().map(|text| Cursor::decode(&sort, text)).transpose()? {
            None => None,
            Some(Cursor { key, default_key: SortKey::Text(name), .. }) => match key {
                SortKey::Number(number) => Some((SortValue::Number(number), name.into())),
                SortKey::Text(text) => Some((SortValue::Text(text.into()), name.into())),
                _ => return Err(invalid_cursor()),
            },
            Some(_) => return Err(invalid_cursor()),
        };
        Ok(ImageSearch {
            pool: None,
            labels: Vec::new(),
            with_trash: false,
            text: self.search_text(),
            sort: field,
            is_descending: sort.is_descending,
            after,
            limit: self.limit()?,
        })
    }
}

fn invalid_cursor() -> ApiError {
    ApiError::invalid("after takes the next of an answer with the same sort")
}

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(untagged)]
enum SortKey {
    Nothing,
    Number(u64),
    /// A placement group's pool and index.
    Pg(u64, u64),
    Text(String),
}

impl SortKey {
    fn of(value: &Value) -> Self {
        match value {
            Value::Bool(flag) => Self::Number((*flag).into()),
            Value::Number(number) => number.as_u64().map_or(Self::Nothing, Self::Number),
            Value::String(text) => Self::Text(text.clone()),
            other => match (other["pool"].as_u64(), other["index"].as_u64()) {
                (Some(pool), Some(index)) => Self::Pg(pool, index),
                _ => Self::Nothing,
            },
        }
    }
}

/// Flattens a value for searching, with a line for each scalar in it.
fn search_text(value: &Value) -> String {
    match value {
        Value::String(text) => format!("{text}\n"),
        Value::Array(items) => items.iter().map(search_text).collect(),
        Value::Object(fields) => {
            fields.iter().map(|(key, value)| format!("{key}={}", search_text(value))).collect()
        }
        Value::Number(number) => format!("{number}\n"),
        Value::Null | Value::Bool(_) => "\n".to_owned(),
    }
}

struct Row {
    json: String,
    /// The searchable fields, in lower case.
    search_text: String,
    /// One key for each sortable field.
    sort_keys: Vec<SortKey>,
    /// How many earlier rows have the same first key. It makes every row's position unique.
    duplicate_index: u64,
}

/// Where a row is in a sorted listing. The fields are compared in their order.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Position<'a> {
    key: &'a SortKey,
    default_key: &'a SortKey,
    duplicate_index: u64,
}

/// The order that a request has asked for.
struct Sort<'a> {
    /// The field's name, with its `-` if it has one.
    name: &'a str,
    field_index: usize,
    is_descending: bool,
}

impl<'a> Sort<'a> {
    fn parse(order: ListingFields, requested: Option<&'a str>) -> Result<Self, ApiError> {
        let name = requested.unwrap_or(order.sortable[0]);
        let field = name.strip_prefix('-').unwrap_or(name);

        let Some(field_index) = order.sort_fields().position(|known| known == field) else {
            let fields: Vec<_> = order.sort_fields().collect();
            return Err(ApiError::invalid(format!("this listing sorts by {}", fields.join(", "))));
        };
        Ok(Self { name, field_index, is_descending: name.starts_with('-') })
    }

    fn position<'r>(&self, row: &'r Row) -> Position<'r> {
        Position {
            key: &row.sort_keys[self.field_index],
            default_key: &row.sort_keys[0],
            duplicate_index: row.duplicate_index,
        }
    }

    fn compare(&self, left: Position<'_>, right: Position<'_>) -> Ordering {
        if self.is_descending { right.cmp(&left) } else { left.cmp(&right) }
    }
}

/// The position after which a page begins. Clients see it as `[sort, [key, default_key, duplicate_index]]`, in base64.
struct Cursor {
    key: SortKey,
    default_key: SortKey,
    duplicate_index: u64,
}

impl Cursor {
    fn encode(sort: &Sort<'_>, row: &Row) -> Result<String, Error> {
        let Position { key, default_key, duplicate_index } = sort.position(row);
        let json = serde_json::to_vec(&(sort.name, (key, default_key, duplicate_index)))?;
        Ok(BASE64_URL_SAFE_NO_PAD.encode(json))
    }

    fn decode(sort: &Sort<'_>, text: &str) -> Result<Self, ApiError> {
        let json = BASE64_URL_SAFE_NO_PAD.decode(text).map_err(|_| invalid_cursor())?;
        let (sort_name, (key, default_key, duplicate_index)): (String, _) =
            serde_json::from_slice(&json).map_err(|_| invalid_cursor())?;
        if sort_name != sort.name {
            return Err(invalid_cursor());
        }
        Ok(Self { key, default_key, duplicate_index })
    }

    fn position(&self) -> Position<'_> {
        Position { key: &self.key, default_key: &self.default_key, duplicate_index: self.duplicate_index }
    }
}

/// What is known of the other pages of a listing, of which only one was read.
#[derive(Clone, Copy)]
pub(crate) struct OtherPages {
    /// The items on all pages.
    pub total: usize,
    pub has_more: bool,
}

/// The items of a listing, ready to be paged. They are all, unless there are `other_pages`.
pub(crate) struct Rows {
    order: ListingFields,
    rows: Vec<Row>,
    pub other_pages: Option<OtherPages>,
}

impl Rows {
    pub fn new<T: Serialize>(order: ListingFields, items: Vec<T>) -> Result<Self, Error> {
        let mut rows = Vec::new();
        let mut occurrences = BTreeMap::new();

        for item in items {
            let item = serde_json::to_value(item)?;
            let sort_keys: Vec<_> = order.sort_fields().map(|field| SortKey::of(&item[field])).collect();
            let text: String = order.searchable.iter().map(|field| search_text(&item[*field])).collect();

            let count = occurrences.entry(sort_keys[0].clone()).or_insert(0);
            let duplicate_index = *count;
            *count += 1;

            rows.push(Row {
                json: serde_json::to_string(&item)?,
                search_text: text.to_lowercase(),
                sort_keys,
                duplicate_index,
            });
        }
        Ok(Self { order, rows, other_pages: None })
    }

    /// The JSON of one page.
    pub fn page(&self, paging: &Paging) -> Result<String, ApiError> {
        let limit = paging.limit()?;
        let sort = Sort::parse(self.order, paging.sort.as_deref())?;

        let search = paging.search_text();
        let mut rows: Vec<&Row> = self.rows.iter().filter(|row| row.search_text.contains(&search)).collect();
        let total = self.other_pages.map_or(rows.len(), |others| others.total);

        if let Some(text) = &paging.after {
            let cursor = Cursor::decode(&sort, text)?;
            rows.retain(|row| sort.compare(sort.position(row), cursor.position()).is_gt());
        }
        rows.sort_by(|left, right| sort.compare(sort.position(left), sort.position(right)));

        let has_more = rows.len() > limit || self.other_pages.is_some_and(|others| others.has_more);
        rows.truncate(limit);

        let next = match rows.last() {
            Some(last) if has_more => Value::String(Cursor::encode(&sort, last)?),
            _ => Value::Null,
        };
        let items = Vec::from_iter(rows.iter().map(|row| row.json.as_str())).join(",");
        Ok(format!(r#"{{"items":[{items}],"total":{total},"next":{next}}}"#))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn page(names: &str, paging: Value) -> (String, Value) {
        let items = Vec::from_iter(names.chars().map(|name| json!({"name": name, "size": name as u8 % 2})));
        let rows =
            Rows::new(ListingFields { sortable: &["name", "size"], searchable: &["name"] }, items).unwrap();
        let page: Value = rows.page(&serde_json::from_value(paging).unwrap()).unwrap().parse().unwrap();

        let names = page["items"].as_array().unwrap().iter().map(|item| item["name"].as_str().unwrap());
        (names.collect(), page["next"].clone())
    }

    #[test]
    fn what_comes_and_goes_between_pages_shifts_nothing() {
        let (first, next) = page("abcde", json!({"sort": "-size", "limit": 2}));
        let (second, next) = page("abdg", json!({"sort": "-size", "limit": 3, "after": next}));
        assert_eq!((first.as_str(), second.as_str(), next), ("ec", "adb", Value::Null));
    }

    #[test]
    fn equal_items_are_all_listed() {
        let (first, next) = page("aaAb", json!({"limit": 2, "search": "A"}));
        assert_eq!(first, "Aa");

        let (second, _) = page("aaAb", json!({"after": next, "search": "a"}));
        assert_eq!(second, "a");
    }
}
