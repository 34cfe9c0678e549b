//! Requests to an S3 gateway: lines and headers, `aws-chunked`, forms, XML and policies.

pub use s3_http::fuzzing::run;
