//! Lists: filter, sort, page, columns.
//!
//! Need: a page of a list with tens of thousands of rows costs what the page costs. Shape: rows are cheap handles that
//! know vhost and name; only those of the page are rendered, unless the order or a condition needs all. Limits: pages of
//! 500, patterns of 1024 characters. Not here: conditions ([`super::sieve`]).

use std::cmp::Ordering;

use axum::http::StatusCode;
use serde_json::{Map, Value, json};

use super::error::ApiError;
use super::request::ApiRequest;
use super::sieve::{self, Condition};
use leveret_topology::Pattern;

const PAGE_SIZE: usize = 100;
const PAGE_SIZE_MAX: usize = 500;
const PATTERN_MAX: usize = 1024;

/// A page that was asked for.
struct Page {
    number: usize,
    size: usize,
}

fn whole(request: &ApiRequest, name: &str) -> Result<Option<i64>, ApiError> {
    let number = request.parameter(name).map(str::parse).transpose();
    number.map_err(|_| ApiError::bad_request("Pagination parameters are invalid"))
}

fn page(request: &ApiRequest) -> Result<Option<Page>, ApiError> {
    let (number, size) = (whole(request, "page")?, whole(request, "page_size")?);
    let Some(number) = number else {
        return Ok(None);
    };
    let given = size.map_or_else(|| "undefined".to_owned(), |size| size.to_string());
    let sizes = 1..=PAGE_SIZE_MAX;
    let size = size.map_or(Some(PAGE_SIZE), |size| usize::try_from(size).ok());
    match (usize::try_from(number), size) {
        (Ok(number), Some(size)) if number > 0 && sizes.contains(&size) => {
            Ok(Some(Page { number, size }))
        }
        _ => Err(ApiError::new(
            StatusCode::BAD_REQUEST,
            "invalid_pagination_parameters",
            format!("Invalid pagination parameters: page number {number}, page size {given}"),
        )),
    }
}

type Filter = Box<dyn Fn(&str) -> bool + Send>;

fn filter(request: &ApiRequest) -> Result<Option<Filter>, ApiError> {
    let Some(name) = request.parameter("name").filter(|name| !name.is_empty()) else {
        return Ok(None);
    };
    if !request.is_set("use_regex") {
        let wanted = name.to_lowercase();
        return Ok(Some(Box::new(move |name| {
            name.to_lowercase().contains(&wanted)
        })));
    }
    let regex = pattern(name, "(?i)")?;
    Ok(Some(Box::new(move |name| regex.search(name))))
}

/// A pattern of a request, with its flags; one that takes too many steps matches nothing.
///
/// # Errors
/// 400 for one that is too long or none.
pub fn pattern(source: &str, flags: &str) -> Result<Pattern, ApiError> {
    if source.len() > PATTERN_MAX {
        return Err(ApiError::bad_request("regular expression is too long"));
    }
    let source = format!("{flags}{source}");
    match Pattern::check(&source) {
        Ok(()) => Ok(Pattern::new(source)),
        Err(error) => Err(ApiError::bad_request(format!(
            "invalid regular expression: {error}"
        ))),
    }
}

/// A field by dotted name.
pub fn field<'a>(row: &'a Value, dotted: &str) -> Option<&'a Value> {
    dotted.split('.').try_fold(row, |value, key| value.get(key))
}

fn compare(a: Option<&Value>, b: Option<&Value>) -> Ordering {
    fn rank(value: Option<&Value>) -> u8 {
        match value {
            None | Some(Value::Null | Value::Number(_)) => 0,
            Some(Value::Bool(_)) => 1,
            Some(Value::Object(_)) => 2,
            Some(Value::Array(_)) => 3,
            Some(Value::String(_)) => 4,
        }
    }
    let number = |value: Option<&Value>| value.and_then(Value::as_f64).unwrap_or(0.0);
    match (a, b) {
        (Some(Value::String(a)), Some(Value::String(b))) => a.cmp(b),
        (Some(Value::Bool(a)), Some(Value::Bool(b))) => a.cmp(b),
        _ => rank(a)
            .cmp(&rank(b))
            .then_with(|| number(a).total_cmp(&number(b))),
    }
}

/// Keeps the columns that were asked for.
pub fn columns(request: &ApiRequest, row: Value) -> Value {
    let wanted = request.parameter("columns").filter(|text| !text.is_empty());
    let Some(wanted) = wanted else {
        return row;
    };
    let mut kept = Map::new();
    for dotted in wanted.split(',') {
        let Some(value) = field(&row, dotted) else {
            continue;
        };
        let mut place = &mut kept;
        let mut keys = dotted.split('.').peekable();
        while let Some(key) = keys.next() {
            if keys.peek().is_none() {
                place.insert(key.to_owned(), value.clone());
                break;
            }
            let entry = place.entry(key).or_insert_with(|| json!({}));
            if !entry.is_object() {
                *entry = json!({});
            }
            match entry.as_object_mut() {
                Some(object) => place = object,
                None => break,
            }
        }
    }
    Value::Object(kept)
}

/// Rows to be rendered, and what then happens to them.
pub struct Chosen<T> {
    /// Those of the page; all, if the order or nothing else can tell which those are.
    pub rows: Vec<T>,
    /// See [`Rest::finish`].
    pub rest: Rest,
}

/// What is left to do once rows are rendered.
pub struct Rest {
    page: Option<Page>,
    total: usize,
    filtered: usize,
    /// Those that need the rendered row.
    conditions: Vec<Condition>,
    /// The field to sort by, if it is not known before.
    key: Option<(String, bool)>,
}

/// What of a list is to be rendered. `name` gives vhost and name of a row.
///
/// # Errors
/// 400 for parameters that make no sense.
pub fn choose<T>(
    request: &ApiRequest,
    mut rows: Vec<T>,
    name: impl for<'a> Fn(&'a T) -> (&'a str, &'a str),
) -> Result<Chosen<T>, ApiError> {
    let page = page(request)?;
    let conditions = sieve::of(request)?;
    let total = rows.len();
    if let (Some(_), Some(filter)) = (&page, filter(request)?) {
        rows.retain(|row| filter(name(row).1));
    }
    let filtered = rows.len();
    let reverse = request.is_set("sort_reverse");
    let sort = request.parameter("sort").filter(|sort| !sort.is_empty());
    let by_name = sort == Some("name");
    rows.sort_by(|a, b| {
        let ((vhost, name), (other_vhost, other_name)) = (name(a), name(b));
        match by_name {
            true => (name, vhost).cmp(&(other_name, other_vhost)),
            false => (vhost, name).cmp(&(other_vhost, other_name)),
        }
    });
    let key = sort.filter(|key| !matches!(*key, "name" | "vhost"));
    let key = key.map(|key| (key.to_owned(), reverse));
    if reverse && sort.is_some() && key.is_none() {
        rows.reverse();
    }
    let rest = Rest {
        page,
        total,
        filtered,
        conditions,
        key,
    };
    Chosen { rows, rest }.cut()
}

impl<T> Chosen<T> {
    /// Keeps the page, if nothing more has a say in which rows are on it.
    fn cut(self) -> Result<Self, ApiError> {
        let Self { mut rows, rest } = self;
        if let (Some(page), None, true) = (&rest.page, &rest.key, rest.conditions.is_empty()) {
            let from = page.start(rest.filtered)?;
            rows = rows.into_iter().skip(from).take(page.size).collect();
        }
        Ok(Self { rows, rest })
    }

    /// The field the order depends on, if it is not vhost or name, and no condition is left.
    pub fn key(&self) -> Option<&str> {
        let key = self.rest.key.as_ref().map(|(key, _)| key.as_str());
        key.filter(|_| self.rest.conditions.is_empty())
    }

    /// Whether it takes values of all rows to tell which are wanted.
    pub fn needs_values(&self) -> bool {
        self.rest.key.is_some() || !self.rest.conditions.is_empty()
    }

    /// Keeps the rows for which the conditions hold whose fields are `known` before rendering: a verdict for each row. Which
    /// rows those were.
    ///
    /// # Errors
    /// 400 for a page past the end.
    pub fn sift(
        mut self,
        known: impl Fn(&Condition) -> Option<Vec<bool>>,
    ) -> Result<(Self, Vec<bool>), ApiError> {
        let mut kept = vec![true; self.rows.len()];
        self.rest.conditions.retain(|condition| {
            let Some(verdicts) = known(condition) else {
                return true;
            };
            for (kept, holds) in kept.iter_mut().zip(verdicts) {
                *kept &= holds;
            }
            false
        });
        only(&mut self.rows, &kept);
        self.rest.filtered = self.rows.len();
        Ok((self.cut()?, kept))
    }

    /// Orders by the values of that field, one per row, and keeps the page: nothing but it needs to be rendered.
    ///
    /// # Errors
    /// 400 for a page past the end.
    pub fn order(self, values: Vec<f64>) -> Result<Self, ApiError> {
        let Self { rows, mut rest } = self;
        let reverse = rest.key.take().is_some_and(|(_, reverse)| reverse);
        let mut rows: Vec<(f64, T)> = values.into_iter().zip(rows).collect();
        rows.sort_by(|(a, _), (b, _)| a.total_cmp(b));
        if reverse {
            rows.reverse();
        }
        let rows = rows.into_iter().map(|(_, row)| row);
        let rows = match &rest.page {
            Some(page) => {
                let from = page.start(rest.filtered)?;
                rows.skip(from).take(page.size).collect()
            }
            None => rows.collect(),
        };
        Ok(Self { rows, rest })
    }

    /// Whether the rows are the answer as they stand, in their order.
    pub fn is_plain(&self) -> bool {
        self.rest.page.is_none() && !self.needs_values()
    }
}

/// Keeps the items that are marked.
pub fn only<T>(items: &mut Vec<T>, kept: &[bool]) {
    let mut kept = kept.iter();
    items.retain(|_| kept.next().copied().unwrap_or(false));
}

impl Rest {
    /// The answer.
    ///
    /// # Errors
    /// 400 for a page past the end.
    pub fn finish(mut self, request: &ApiRequest, mut rows: Vec<Value>) -> Result<Value, ApiError> {
        let whole = self.key.is_some() || !self.conditions.is_empty();
        if !self.conditions.is_empty() {
            rows.retain(|row| sieve::takes(&self.conditions, row));
            self.filtered = rows.len();
        }
        if let Some((key, reverse)) = &self.key {
            rows = ordered(rows, key, *reverse);
        }
        if let (Some(page), true) = (&self.page, whole) {
            let from = page.start(rows.len())?;
            rows = rows.into_iter().skip(from).take(page.size).collect();
        }
        match self.page {
            Some(page) => Ok(page.envelope(request, (self.total, self.filtered), rows)),
            None => Ok(rows.into_iter().map(|row| columns(request, row)).collect()),
        }
    }
}

/// A list without pages.
///
/// # Errors
/// 400 for conditions that are none.
pub fn plain(request: &ApiRequest, mut rows: Vec<Value>) -> Result<Value, ApiError> {
    let conditions = sieve::of(request)?;
    rows.retain(|row| sieve::takes(&conditions, row));
    let rows = match request.parameter("sort").filter(|sort| !sort.is_empty()) {
        Some(key) => ordered(rows, key, request.is_set("sort_reverse")),
        None => rows,
    };
    let rows = rows.into_iter().map(|row| columns(request, row));
    Ok(rows.collect())
}

fn ordered(mut rows: Vec<Value>, key: &str, reverse: bool) -> Vec<Value> {
    rows.sort_by(|a, b| compare(field(a, key), field(b, key)));
    if reverse {
        rows.reverse();
    }
    rows
}

impl Page {
    fn start(&self, len: usize) -> Result<usize, ApiError> {
        let from = (self.number - 1).saturating_mul(self.size);
        if from >= len && self.number > 1 {
            let (page, size) = (self.number, self.size);
            let reason = format!("Page out of range, page: {page} page size: {size}, len: {len}");
            let status = StatusCode::BAD_REQUEST;
            return Err(ApiError::new(status, "page_out_of_range", reason));
        }
        Ok(from)
    }

    fn envelope(
        &self,
        request: &ApiRequest,
        (total, filtered): (usize, usize),
        items: Vec<Value>,
    ) -> Value {
        let items: Vec<Value> = items.into_iter().map(|row| columns(request, row)).collect();
        json!({
            "total_count": total,
            "filtered_count": filtered,
            "item_count": items.len(),
            "page": self.number,
            "page_size": self.size,
            "page_count": filtered.div_ceil(self.size),
            "items": items,
        })
    }
}
