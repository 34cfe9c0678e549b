//! `s3_http`: S3's requests and answers.
