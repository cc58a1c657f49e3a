//! DescribeUserScramCredentials and AlterUserScramCredentials. Mechanism 1 is SCRAM-SHA-256, and 2 is SCRAM-SHA-512.

use bytes::Bytes;

use crate::ErrorCode;
use crate::field::wire_structs;

wire_structs! {
    struct DescribeUserScramCredentialsRequest {
        /// Null or empty selects all users.
        users: Option<Vec<UserName>>,
    }

    struct UserName {
        name: String,
    }

    struct DescribeUserScramCredentialsResponse {
        throttle_time_ms: i32,
        error_code: ErrorCode,
        error_message: Option<String>,
        results: Vec<DescribedUser>,
    }

    struct DescribedUser {
        user: String,
        error_code: ErrorCode,
        error_message: Option<String>,
        credential_infos: Vec<CredentialInfo>,
    }

    struct CredentialInfo {
        mechanism: i8,
        iterations: i32,
    }

    struct AlterUserScramCredentialsRequest {
        deletions: Vec<ScramCredentialDeletion>,
        upsertions: Vec<ScramCredentialUpsertion>,
    }

    struct ScramCredentialDeletion {
        name: String,
        mechanism: i8,
    }

    struct ScramCredentialUpsertion {
        name: String,
        mechanism: i8,
        iterations: i32,
        salt: Bytes,
        salted_password: Bytes,
    }

    struct AlterUserScramCredentialsResponse {
        throttle_time_ms: i32,
        results: Vec<AlteredUser>,
    }

    struct AlteredUser {
        user: String,
        error_code: ErrorCode,
        error_message: Option<String>,
    }
}
