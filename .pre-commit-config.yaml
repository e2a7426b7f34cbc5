# Run `make venv` and `pre-commit install` once. Each commit then runs CI's linters and type checker.
repos:
  - repo: local
    hooks:
      - {id: lint, name: make lint, entry: make lint, language: system, pass_filenames: false}
      - {id: types, name: make types, entry: make types, language: system, pass_filenames: false}
