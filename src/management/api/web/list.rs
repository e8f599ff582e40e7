//! Filtering, sorting, pagination and column selection for lists.
//!
//! The cost of a page depends on its size, even if the list has tens of thousands of rows. Rows start as cheap handles with a virtual host
//! and a name. Only the page's rows are rendered, unless the sort key or a condition requires all of them. Pages are limited to 500 rows,
//! and patterns to 1024 characters. Conditions are in [`super::row_filter`].

use std::cmp::Ordering;

use axum::http::StatusCode;
use serde_json::{Map, Value, json};

use super::error::ApiError;
use super::request::ApiRequest;
use super::response::{ApiResponse, HandlerResult};
use super::row_filter::{self, Condition};
use leveret_topology::Pattern;

const PAGE_SIZE: usize = 100;
const PAGE_SIZE_MAX: usize = 500;
const PATTERN_MAX: usize = 1024;

/// A requested page.
struct Page {
    number: usize,
    size: usize,
}

fn integer_parameter(request: &ApiRequest, name: &str) -> Result<Option<i64>, ApiError> {
    let number = request.parameter(name).map(str::parse).transpose();
    number.map_err(|_| ApiError::bad_request("Pagination parameters are invalid"))
}

fn page(request: &ApiRequest) -> Result<Option<Page>, ApiError> {
    let (number, size) = (
        integer_parameter(request, "page")?,
        integer_parameter(request, "page_size")?,
    );
    let Some(number) = number else {
        return Ok(None);
    };
    let size_text = size.map_or_else(|| "undefined".to_owned(), |size| size.to_string());
    let sizes = 1..=PAGE_SIZE_MAX;
    let size = size.map_or(Some(PAGE_SIZE), |size| usize::try_from(size).ok());
    match (usize::try_from(number), size) {
        (Ok(number), Some(size)) if number > 0 && sizes.contains(&size) => {
            Ok(Some(Page { number, size }))
        }
        _ => Err(ApiError::new(
            StatusCode::BAD_REQUEST,
            "invalid_pagination_parameters",
            format!("Invalid pagination parameters: page number {number}, page size {size_text}"),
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

/// Compiles a request's regular expression with `flags`. A match that takes too many steps fails.
///
/// # Errors
/// 400 if the expression is too long or invalid.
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

/// Looks up a field by its dotted path.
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

/// Keeps only the requested columns of a row.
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
        let mut target = &mut kept;
        let mut keys = dotted.split('.').peekable();
        while let Some(key) = keys.next() {
            if keys.peek().is_none() {
                target.insert(key.to_owned(), value.clone());
                break;
            }
            let entry = target.entry(key).or_insert_with(|| json!({}));
            if !entry.is_object() {
                *entry = json!({});
            }
            match entry.as_object_mut() {
                Some(object) => target = object,
                None => break,
            }
        }
    }
    Value::Object(kept)
}

/// The rows to render, and the steps that remain after rendering.
pub struct Selection<T> {
    /// The rows of the page, or all rows if the page cannot be determined before rendering.
    pub rows: Vec<T>,
    /// See [`PendingSteps::finish`].
    pub pending: PendingSteps,
}

/// The filtering, sorting and pagination that remain once the rows are rendered.
pub struct PendingSteps {
    page: Option<Page>,
    total: usize,
    filtered: usize,
    /// Conditions that need the rendered row.
    conditions: Vec<Condition>,
    /// The sort field and whether to reverse the order, if sorting needs the rendered rows.
    key: Option<(String, bool)>,
    /// The rendered rows that can still be part of the response.
    rows: Vec<Value>,
    /// The number of rendered rows that have satisfied the conditions.
    matched: usize,
}

/// Selects the rows of a list that must be rendered. `name` returns a row's virtual host and name.
///
/// # Errors
/// 400 for invalid parameters.
pub fn select<T>(
    request: &ApiRequest,
    mut rows: Vec<T>,
    name: impl for<'a> Fn(&'a T) -> (&'a str, &'a str),
) -> Result<Selection<T>, ApiError> {
    let page = page(request)?;
    let conditions = row_filter::from_request(request)?;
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
    let pending = PendingSteps {
        page,
        total,
        filtered,
        conditions,
        key,
        rows: Vec::new(),
        matched: 0,
    };
    Selection { rows, pending }.apply_page()
}

impl<T> Selection<T> {
    /// Keeps only the requested page, unless a pending sort or condition can still change its rows.
    fn apply_page(self) -> Result<Self, ApiError> {
        let Self { mut rows, pending } = self;
        if let (Some(page), None, true) =
            (&pending.page, &pending.key, pending.conditions.is_empty())
        {
            let from = page.start(pending.filtered)?;
            rows = rows.into_iter().skip(from).take(page.size).collect();
        }
        Ok(Self { rows, pending })
    }

    /// Returns the sort field, if it is neither the virtual host nor the name and no conditions are pending.
    pub fn key(&self) -> Option<&str> {
        let key = self.pending.key.as_ref().map(|(key, _)| key.as_str());
        key.filter(|_| self.pending.conditions.is_empty())
    }

    /// Whether selecting the rows requires values from all of them.
    pub fn needs_values(&self) -> bool {
        self.pending.key.is_some() || !self.pending.conditions.is_empty()
    }

    /// Applies the conditions that `evaluate` can decide before rendering, with one result per row. Also returns which rows were kept.
    ///
    /// # Errors
    /// 400 if the page is out of range.
    pub fn filter_early(
        mut self,
        evaluate: impl Fn(&Condition) -> Option<Vec<bool>>,
    ) -> Result<(Self, Vec<bool>), ApiError> {
        let mut kept = vec![true; self.rows.len()];
        self.pending.conditions.retain(|condition| {
            let Some(results) = evaluate(condition) else {
                return true;
            };
            for (kept, matched) in kept.iter_mut().zip(results) {
                *kept &= matched;
            }
            false
        });
        retain_marked(&mut self.rows, &kept);
        self.pending.filtered = self.rows.len();
        Ok((self.apply_page()?, kept))
    }

    /// Sorts by `values`, one per row, and keeps the requested page, so that only that page needs to be rendered.
    ///
    /// # Errors
    /// 400 if the page is out of range.
    pub fn sort_by_values(self, values: Vec<f64>) -> Result<Self, ApiError> {
        let Self { rows, mut pending } = self;
        let reverse = pending.key.take().is_some_and(|(_, reverse)| reverse);
        let mut rows: Vec<(f64, T)> = values.into_iter().zip(rows).collect();
        rows.sort_by(|(a, _), (b, _)| a.total_cmp(b));
        if reverse {
            rows.reverse();
        }
        let rows = rows.into_iter().map(|(_, row)| row).collect();
        Self { rows, pending }.apply_page()
    }

    /// Whether the rows are already the final list, with no pagination, sorting or filtering pending.
    pub fn is_plain(&self) -> bool {
        self.pending.page.is_none() && !self.needs_values()
    }
}

/// Keeps the items whose entry in `kept` is true.
pub fn retain_marked<T>(items: &mut Vec<T>, kept: &[bool]) {
    let mut kept = kept.iter();
    items.retain(|_| kept.next().copied().unwrap_or(false));
}

impl PendingSteps {
    /// Takes the next rendered rows. It drops those that cannot be in the response, so that a search of a long list holds only one page.
    pub fn add(&mut self, rows: impl IntoIterator<Item = Value>) {
        // Without conditions, the page was selected before rendering. With a sort key, any row can end up in it.
        let pages_here = self.key.is_none() && !self.conditions.is_empty();
        let page = self.page.as_ref().filter(|_| pages_here);
        for row in rows {
            if row_filter::matches_all(&self.conditions, &row) {
                if page.is_none_or(|page| self.matched / page.size == page.number - 1) {
                    self.rows.push(row);
                }
                self.matched += 1;
            }
        }
    }

    /// Takes the last rendered rows, applies the pending steps, and responds with the list.
    ///
    /// # Errors
    /// 400 if the page is out of range.
    pub fn finish(mut self, request: &ApiRequest, rows: Vec<Value>) -> HandlerResult {
        self.add(rows);
        let mut rows = self.rows;
        if !self.conditions.is_empty() {
            self.filtered = self.matched;
        }
        if let Some((key, reverse)) = &self.key {
            rows = sort_rows(rows, key, *reverse);
        }
        if let Some(page) = &self.page {
            let from = page.start(self.filtered)?;
            if self.key.is_some() {
                rows = rows.into_iter().skip(from).take(page.size).collect();
            }
        }
        Ok(ApiResponse::Json(match self.page {
            Some(page) => page.envelope(request, (self.total, self.filtered), rows),
            None => rows.into_iter().map(|row| columns(request, row)).collect(),
        }))
    }
}

/// Responds with the requested part of a list whose rows need nothing from other nodes. `name` is as for [`select`].
///
/// # Errors
/// 400 for invalid parameters.
pub async fn paged<T>(
    request: &ApiRequest,
    objects: Vec<T>,
    name: fn(&T) -> (&str, &str),
    row: impl Fn(T) -> Value,
) -> HandlerResult {
    let mut chosen = select(request, objects, name)?;
    for object in chosen.rows {
        chosen.pending.add([row(object)]);
        tokio::task::consume_budget().await;
    }
    chosen.pending.finish(request, Vec::new())
}

/// Filters and sorts a list that does not support pagination.
///
/// # Errors
/// 400 for invalid conditions.
pub fn unpaged(request: &ApiRequest, mut rows: Vec<Value>) -> Result<Value, ApiError> {
    let conditions = row_filter::from_request(request)?;
    rows.retain(|row| row_filter::matches_all(&conditions, row));
    let rows = match request.parameter("sort").filter(|sort| !sort.is_empty()) {
        Some(key) => sort_rows(rows, key, request.is_set("sort_reverse")),
        None => rows,
    };
    let rows = rows.into_iter().map(|row| columns(request, row));
    Ok(rows.collect())
}

fn sort_rows(mut rows: Vec<Value>, key: &str, reverse: bool) -> Vec<Value> {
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
