//! Describes a route for the OpenAPI document from the signature of its handler. So the document cannot
//! name other types than the handler has, and a handler whose types it cannot name does not compile.

use std::marker::PhantomData;

use axum::body::Body;
use axum::extract::{Form, OriginalUri, Path, Query, RawQuery, Request, State};
use axum::http::{HeaderMap, Method, StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::{Extension, Json};
use bytes::Bytes;
use serde::Serialize;
use serde_json::{Value, json};
use utoipa::openapi::{RefOr, Schema};
use utoipa::{IntoParams, ToSchema};

use crate::app::App;
use crate::caller::Caller;
use crate::error::ApiError;

const JSON: &str = "application/json";

/// An operation of OpenAPI, and the schemas that it refers to.
#[derive(Clone)]
pub struct Operation {
    pub json: Value,
    pub schemas: Vec<(String, RefOr<Schema>)>,
}

impl Operation {
    pub fn new(json: Value) -> Operation {
        Operation { json, schemas: Vec::new() }
    }

    pub(super) fn push_parameter(&mut self, parameter: Value) {
        self.json["parameters"].as_array_mut().expect("it was made as a list").push(parameter);
    }

    pub(super) fn add_body<T: ToSchema>(&mut self, content_type: &str) {
        let schema = self.reference::<T>();
        self.json["requestBody"] = json!({"content": {content_type: {"schema": schema}}});
    }

    pub(super) fn add_response<T: ToSchema>(&mut self, content_type: &str) {
        let schema = self.reference::<T>();
        self.add_content(content_type, &schema);
    }

    pub(super) fn add_content(&mut self, content_type: &str, schema: &Value) {
        let response = &mut self.json["responses"]["200"];
        response["description"] = json!("");
        response["content"][content_type] = json!({"schema": schema});
    }

    fn reference<T: ToSchema>(&mut self) -> Value {
        self.schemas.push((T::name().into_owned(), T::schema()));
        T::schemas(&mut self.schemas);
        json!({"$ref": format!("#/components/schemas/{}", T::name())})
    }
}

/// A response with a JSON array. The document names its items, which it cannot do for `Json<Vec<T>>`.
pub struct List<T>(pub Vec<T>);

impl<T: Serialize> IntoResponse for List<T> {
    fn into_response(self) -> Response {
        Json(self.0).into_response()
    }
}

/// The JSON of a [`List`], for many responses.
pub struct Rendered<T>(Bytes, PhantomData<T>);

impl<T: Serialize> Rendered<T> {
    pub fn new(items: &[T]) -> Rendered<T> {
        let json = serde_json::to_vec(items).expect("texts and numbers are JSON");
        Rendered(json.into(), PhantomData)
    }
}

impl<T> Clone for Rendered<T> {
    fn clone(&self) -> Rendered<T> {
        Rendered(self.0.clone(), PhantomData)
    }
}

impl<T> IntoResponse for Rendered<T> {
    fn into_response(self) -> Response {
        ([(header::CONTENT_TYPE, JSON)], self.0).into_response()
    }
}

/// A handler with these arguments.
pub trait Signature<Arguments> {
    fn describe(operation: &mut Operation);
}

macro_rules! signatures {
    () => {
        signatures!(@with);
    };
    ($first:ident $($rest:ident)*) => {
        signatures!(@with $first $($rest)*);
        signatures!($($rest)*);
    };
    (@with $($argument:ident)*) => {
        impl<H, R, $($argument: Argument),*> Signature<($($argument,)*)> for H
        where
            H: FnOnce($($argument),*) -> R,
            R: Future<Output: Returned>,
        {
            fn describe(operation: &mut Operation) {
                $($argument::describe(operation);)*
                R::Output::describe(operation);
            }
        }
    };
}

signatures!(A B C D E F G);

/// What a handler can take.
pub(crate) trait Argument {
    fn describe(_: &mut Operation) {}
}

impl<T: IntoParams> Argument for Query<T> {
    fn describe(operation: &mut Operation) {
        for parameter in T::into_params(|| None) {
            operation.push_parameter(json!(parameter));
        }
    }
}

impl<T: ToSchema> Argument for Json<T> {
    fn describe(operation: &mut Operation) {
        operation.add_body::<T>(JSON);
    }
}

impl<T: ToSchema> Argument for Form<T> {
    fn describe(operation: &mut Operation) {
        operation.add_body::<T>("application/x-www-form-urlencoded");
    }
}

impl<T> Argument for State<T> {}
impl<T> Argument for Extension<T> {}
impl Argument for App {}
impl Argument for Caller {}
impl Argument for Path<String> {}
impl Argument for Body {}
impl Argument for Bytes {}
impl Argument for HeaderMap {}
impl Argument for Method {}
impl Argument for OriginalUri {}
impl Argument for RawQuery {}
impl Argument for Request {}

/// What a handler can return.
pub trait Returned {
    fn describe(_: &mut Operation) {}
}

impl<T: ToSchema> Returned for Json<T> {
    fn describe(operation: &mut Operation) {
        operation.add_response::<T>(JSON);
    }
}

impl<T: ToSchema> Returned for List<T> {
    fn describe(operation: &mut Operation) {
        let schema = json!({"type": "array", "items": operation.reference::<T>()});
        operation.add_content(JSON, &schema);
    }
}

impl<T: ToSchema> Returned for Rendered<T> {
    fn describe(operation: &mut Operation) {
        List::<T>::describe(operation);
    }
}

impl<R: Returned> Returned for Result<R, ApiError> {
    fn describe(operation: &mut Operation) {
        R::describe(operation);
    }
}

/// With headers, or with a status.
impl<Head, R: Returned> Returned for (Head, R) {
    fn describe(operation: &mut Operation) {
        R::describe(operation);
    }
}

impl Returned for ApiError {}
impl Returned for Response {}
impl Returned for StatusCode {}
impl Returned for String {}
impl Returned for &str {}
