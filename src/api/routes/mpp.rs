//! `POST /citus` and `POST /mpp`: a worker group of a sharded cluster announces a change of its
//! leader to the coordinator. This version coordinates no groups, so every announcement is accepted
//! and ignored, as by Patroni where no groups are configured. The access checks are those of every
//! other change. (REST-255, REST-459)

use crate::context::ApiContext;
use crate::render::response;
use crate::routes::write_request::post;
use http::StatusCode;
use warp::Filter;
use warp::filters::BoxedFilter;
use warp::reply::Response;

pub fn routes(context: &ApiContext) -> BoxedFilter<(Response,)> {
    let route_of = |endpoint| {
        post(context, endpoint, |_, _| async move { response::text(StatusCode::OK, "OK") })
    };
    route_of("citus").or(route_of("mpp")).unify().boxed()
}
