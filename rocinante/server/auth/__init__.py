"""Access control. All decisions about what a caller may do are made in this package.

- `permissions`: the permissions that callers hold and that methods require.
- `principal`: an authenticated caller with its permissions.
- `flow_access`: decides which flows a principal may read and write.
- `session_matcher`: the fast path of that decision for the sessions of a service.
- `policy`: maps a request's credentials to a principal.
- `majority`: limits that policy to what a majority of the voters grants.
- `policy_store`: holds the current policy.
- `access_file`: reads the access file.
- `audit`: writes the audit log.
- `browser_sessions`: keeps browsers logged in.
"""

__all__: list[str] = []
