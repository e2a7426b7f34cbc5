name: Feature request
description: Describe a use case that distjob does not support.
labels: [idea]
body:
  - type: textarea
    attributes:
      label: Use case
    validations: {required: true}
  - type: textarea
    attributes:
      label: Current workaround
  - type: textarea
    attributes:
      label: Constraints
      description: Guarantees that you rely on, and stores that must support the feature.
