name: Bug report
description: distjob does not behave as documented. Report a wrong grant privately; see SECURITY.md.
labels: [bug]
body:
  - type: textarea
    attributes:
      label: Actual and expected behavior
      description: Include the full error message. It contains no secrets.
    validations: {required: true}
  - type: textarea
    attributes:
      label: Steps to reproduce
      description: "If possible, a program that uses SQLite or `backend: memory`."
    validations: {required: true}
  - type: textarea
    attributes:
      label: Output of distjob doctor
      description: The output of `distjob doctor --config distjob.yaml`.
      render: text
  - type: input
    attributes:
      label: Versions
      description: distjob (`distjob --version`), Python, the store and its client library.
    validations: {required: true}
