"""Interrupt everything that users copy, and check one rule.

    After any one interruption, a recipe leaves its VM whole, or keeps it locked and says so.

An *example* is a command, script or program in the README, the help texts, docs/ or deploy/ that
uses a job. A *recipe* is an example that does work of more than one step under the job. Each
example must be in the table: as a `Recipe`, or as a `NoRecipe` with a reason.

A recipe runs in its own process, as printed. The tools that it calls report *points*, such as
"before cp" and "after cp". An undisturbed run lists the points. The recipe then runs once for each
point and each interruption. Afterwards the test checks the rule, follows the advice, runs the
recipe again, and checks the result.

    examples.py   finds the examples
    points.py     reports a point, in the recipe's process
    scene.py      a folder, a store and the processes of one run
    recipe.py     the base class of the rows, and the rule
    table.py      all rows: scripts.py has the shell, programs.py Python, handlers.py the workers
"""
