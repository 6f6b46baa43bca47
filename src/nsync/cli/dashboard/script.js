// Shows what `nsync dashboard` reads from the database. Names and reasons come from other instances,
// so every text goes through `textContent`.

const PAUSE_MS = 2000
const ANSWER_MS_MAX = 30000
const NO_ANSWER = {  // by the name of the error of `fetch`
  TypeError: "the dashboard has ended: start it with 'nsync dashboard'",
  TimeoutError: "the database does not answer: 'nsync doctor' says more",
}
const STATES = {0: 'good', 3: 'waits', 4: 'bad'}  // the exit codes of `nsync status`

const at = id => document.getElementById(id)

/** Makes an element that holds a text, or other elements. */
function make(name, content, className = '') {
  const made = document.createElement(name)
  made.className = className
  if (Array.isArray(content)) made.append(...content)
  else made.textContent = content
  return made
}

/** Makes `shown` equal to `wanted`, and touches only what differs. So a selected text stays selected. */
function update(shown, wanted) {
  if (shown.isEqualNode(wanted)) return
  const [before, after] = [[...shown.children], [...wanted.children]]
  if (after.length && before.length === after.length) after.forEach((child, i) => update(before[i], child))
  else shown.replaceWith(wanted)
}

function table({columns, rows}) {
  const head = make('tr', columns.map(text => make('th', text)))
  return [make('thead', [head]), make('tbody', rows.map(row => make('tr', row.map(cell))))]
}

function cell(text) {
  return make('td', text, text === 'all' ? 'good' : / ops (behind|ahead|apart)$/.test(text) ? 'waits' : '')
}

/** Makes a line that says what is wrong, and which command mends it or tells more. */
function advice([text, command]) {
  return make('li', [make('p', text), make('code', command)])
}

/** Shows `children` in the element `id`. */
function show(id, children) {
  const wanted = at(id).cloneNode(false)
  wanted.append(...children)
  update(at(id), wanted)
}

/** Shows the sentence. A screen reader reads it again only if more than its numbers has changed. */
function say(text, state) {
  const [summary, words] = [at('summary'), said => said.replace(/\d+/g, '')]
  if (summary.textContent === text) return
  summary.ariaLive = words(summary.textContent) === words(text) ? 'off' : 'polite'
  summary.textContent = text
  summary.className = state
}

/** Returns the answer of the dashboard. Throws an error whose message says why there is none. */
async function ask(path) {
  const answer = await fetch(path, {signal: AbortSignal.timeout(ANSWER_MS_MAX)}).catch(error => {
    throw new Error(NO_ANSWER[error.name] || error.message)
  })
  const found = await answer.json()
  if (found.error) throw new Error(found.error)
  return found
}

async function refresh() {
  try {
    const state = await ask('state')
    document.title = at('name').textContent = `nsync at ${state.status.instance}`
    say(state.status.summary, STATES[state.exit_code])
    show('homes', table(state.homes))
    show('peers', table(state.peers))
    const [ofPeers, others] = [[], []]
    for (const {code, text, command} of state.status.problems) {
      (code.startsWith('peer-') ? ofPeers : others).push([text, command])
    }
    show('peer-problems', ofPeers.map(advice))
    others.push(...state.decisions)
    show('decisions', others.length ? others.map(advice) : [make('li', 'nothing')])
    show('notes', state.status.notes.map(({text, command}) => advice([`note: ${text}`, command])))
  } catch (error) {
    say(error.message, 'bad')
  }
  setTimeout(refresh, PAUSE_MS)
}

at('search').addEventListener('submit', async event => {
  event.preventDefault()
  try {
    const found = await ask(`did?${new URLSearchParams({name: at('did').value})}`)
    at('found').replaceChildren(
      make('p', found.title), make('table', table(found.instances)), make('p', found.here),
      make('h3', 'Who said what'), make('ul', found.statements.map(text => make('li', text))))
  } catch (error) {
    at('found').replaceChildren(make('p', error.message))
  }
})

refresh()
