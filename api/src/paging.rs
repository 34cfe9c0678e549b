//! Listings: searched, sorted, and cut into pages. A cursor is the place of a page's last item in the order, so it outlasts changes.

use crate::answer::Refusal;
use admin::Error;
use base64::Engine;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::collections::BTreeMap;

/// Items of a page: by default, and at most.
const ITEMS: (usize, usize) = (100, 1000);

/// How the items of a listing are found and ordered.
#[derive(Clone, Copy)]
pub(crate) struct Order {
    /// The fields that it sorts by. The first is the default, also with its `-`, and decides between equal items.
    pub sorts: &'static [&'static str],
    /// The fields that it searches in.
    pub searches: &'static [&'static str],
}

/// Which part of a listing is wanted.
#[derive(Deserialize, JsonSchema)]
pub(crate) struct Paging {
    /// The most items in the answer: 100 by default.
    #[schemars(range(min = 1, max = ITEMS.1))]
    limit: Option<usize>,
    /// The `next` of the page before.
    after: Option<String>,
    /// Text that a name or a like field has to contain, in any case.
    search: Option<String>,
    /// The field to sort by; with `-` in front, downwards.
    sort: Option<String>,
}

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(untagged)]
enum Rank {
    Nothing,
    Number(u64),
    Pg(u64, u64),
    Text(String),
}

impl Rank {
    fn of(value: &Value) -> Self {
        match value {
            Value::Bool(holds) => Self::Number((*holds).into()),
            Value::Number(number) => number.as_u64().map_or(Self::Nothing, Self::Number),
            Value::String(text) => Self::Text(text.clone()),
            pg => pg["pool"]
                .as_u64()
                .zip(pg["index"].as_u64())
                .map_or(Self::Nothing, |(pool, index)| Self::Pg(pool, index)),
        }
    }
}

/// The text in a value, a line for each piece.
fn text_in(value: &Value) -> String {
    match value {
        Value::String(text) => format!("{text}\n"),
        Value::Array(all) => all.iter().map(text_in).collect(),
        Value::Object(all) => all.iter().map(|(key, value)| format!("{key}={}", text_in(value))).collect(),
        Value::Number(number) => format!("{number}\n"),
        Value::Null | Value::Bool(_) => "\n".to_owned(),
    }
}

struct Row {
    json: String,
    /// In small letters.
    text: String,
    /// One for each field of `Order::sorts`.
    ranks: Vec<Rank>,
    /// How many before it have the same first rank.
    nth: u64,
}

impl Row {
    fn place(&self, by: usize) -> (&Rank, &Rank, u64) {
        (&self.ranks[by], &self.ranks[0], self.nth)
    }
}

/// All items of a listing, ready to be paged.
pub(crate) struct Rows {
    order: Order,
    rows: Vec<Row>,
}

impl Rows {
    pub fn new<T: Serialize>(order: Order, items: Vec<T>) -> Result<Self, Error> {
        let (mut rows, mut seen) = (Vec::new(), BTreeMap::new());
        for item in items {
            let item = serde_json::to_value(item)?;
            let ranks = Vec::from_iter(
                order.sorts.iter().map(|field| Rank::of(&item[field.trim_start_matches('-')])),
            );
            let text =
                String::from_iter(order.searches.iter().map(|field| text_in(&item[*field]))).to_lowercase();
            let nth = *seen.entry(ranks[0].clone()).and_modify(|count| *count += 1).or_insert(0);
            rows.push(Row { json: serde_json::to_string(&item)?, text, ranks, nth });
        }
        Ok(Self { order, rows })
    }

    /// The JSON of one page.
    pub fn page(&self, paging: &Paging) -> Result<String, Refusal> {
        let limit = paging.limit.unwrap_or(ITEMS.0);
        if !(1..=ITEMS.1).contains(&limit) {
            return Err(Refusal::invalid(format!("limit is a number from 1 to {}", ITEMS.1)));
        }
        let fields = Vec::from_iter(self.order.sorts.iter().map(|field| field.trim_start_matches('-')));
        let sort = paging.sort.as_deref().unwrap_or(self.order.sorts[0]);
        let (field, is_down) = sort.strip_prefix('-').map_or((sort, false), |field| (field, true));
        let by = fields.iter().position(|known| *known == field);
        let by =
            by.ok_or_else(|| Refusal::invalid(format!("this listing sorts by {}", fields.join(", "))))?;
        let cursor = |text: &String| {
            let bytes = BASE64_URL_SAFE_NO_PAD.decode(text).unwrap_or_default();
            let read = serde_json::from_slice::<(String, (Rank, Rank, u64))>(&bytes)
                .ok()
                .filter(|(own, _)| own == sort);
            read.ok_or_else(|| Refusal::invalid("after takes the next of an answer with the same sort"))
        };
        let after = paging.after.as_ref().map(cursor).transpose()?;
        let wanted = paging.search.as_deref().unwrap_or_default().to_lowercase();
        let mut rows = Vec::from_iter(self.rows.iter().filter(|row| row.text.contains(&wanted)));
        let total = rows.len();
        let turned = |order: std::cmp::Ordering| if is_down { order.reverse() } else { order };
        if let Some((_, (rank, first, nth))) = &after {
            rows.retain(|row| turned(row.place(by).cmp(&(rank, first, *nth))).is_gt());
        }
        rows.sort_by(|one, other| turned(one.place(by).cmp(&other.place(by))));
        let last = rows.get(limit - 1).filter(|_| rows.len() > limit);
        let next =
            last.map(|row| serde_json::to_vec(&(sort, row.place(by)))).transpose().map_err(Error::from)?;
        let next = Value::from(next.map(|place| BASE64_URL_SAFE_NO_PAD.encode(place)));
        let items = Vec::from_iter(rows.iter().take(limit).map(|row| row.json.as_str())).join(",");
        Ok(format!(r#"{{"items":[{items}],"total":{total},"next":{next}}}"#))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn page(names: &str, paging: Value) -> (String, Value) {
        let items = Vec::from_iter(names.chars().map(|name| json!({"name": name, "size": name as u8 % 2})));
        let rows = Rows::new(Order { sorts: &["name", "size"], searches: &["name"] }, items).unwrap();
        let page: Value = rows.page(&serde_json::from_value(paging).unwrap()).unwrap().parse().unwrap();
        (
            page["items"].as_array().unwrap().iter().map(|item| item["name"].as_str().unwrap()).collect(),
            page["next"].clone(),
        )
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
        assert_eq!(
            (first.as_str(), page("aaAb", json!({"after": next, "search": "a"})).0.as_str()),
            ("Aa", "a")
        );
    }
}
