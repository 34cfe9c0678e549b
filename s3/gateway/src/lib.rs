//! `s3_gateway`: stores, for a thread that answers S3.
