"""Access control: this package alone decides what a caller may do.

`need` has the rights of callers and the right that a method asks for, `holder` a caller with its rights,
`policy` finds the caller of a request, `keyring` has the policy that holds now. `file` reads the access file, `audit`
writes the audit log, `sessions` keeps browsers logged in.
"""

__all__: list[str] = []
