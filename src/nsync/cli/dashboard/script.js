// Shows what `nsync dashboard` reads from the database. Names and reasons come from other instances,
// so every text becomes a text node, and never markup.

const PAUSE_MS = 2000
const REST_TIMES = 4  // the holdings can take seconds to read; the pause after them is so many times as long
const ANSWER_MS_MAX = 30000
const OLD_MS = 8000  // after so long without an answer the values are old, unless answers usually take long
const RESULTS_MIN = 20  // a search goes on by itself until it has found so many
const NO_ANSWER = {  // by the name of the error of `fetch`
  TypeError: "the dashboard has stopped: start it with 'nsync dashboard'",
  TimeoutError: "the database does not answer: 'nsync doctor' says more",
}
const UNREADABLE = "the database cannot be read: 'nsync doctor' says why"
const TAB_STATES = {good: 'OK', waits: 'Waiting', bad: 'PROBLEM'}  // by the tone of the headline
const NOT_KNOWN = ['not known', 'unknown']

const at = id => document.getElementById(id)
const clockTime = ms => new Date(ms).toLocaleTimeString()
const span = seconds => seconds < 100 ? `${seconds} s` : seconds < 6000 ? `${Math.round(seconds / 60)} min` : `${Math.round(seconds / 3600)} h`

// ---- elements

/** Makes an element that holds a text, or a list of texts and elements. Empty ones are left out. */
function make(name, content, className = '') {
  const made = document.createElement(name)
  made.className = className
  made.append(...[content].flat().filter(Boolean))
  return made
}

/** Makes a link to a view of this page. The browser's history then leads back. */
function link(text, view) {
  return Object.assign(make('a', text), {href: `#${new URLSearchParams(view)}`})
}

function button(text, action, disabled = false) {
  const made = Object.assign(make('button', text), {disabled})
  made.dataset.action = action
  return made
}

/** Makes a cell of a text, of a text with its tone, of a DID, or of a share. */
function cell(value) {
  if (value.did) return make('td', link(value.did, value), 'did')
  if (value.percent !== undefined) {
    const bar = Object.assign(make('progress'), {max: 100, value: value.percent, ariaHidden: 'true'})
    return make('td', [bar, `${value.percent} %`], 'share')
  }
  return Array.isArray(value) ? make('td', ...value) : make('td', value)
}

/** Makes the parts of a table. Each cell has the name of its column, which a narrow screen shows. */
function table({columns, rows}) {
  const labelled = (value, i) => {
    const made = cell(value)
    made.dataset.label = columns[i]
    return made
  }
  const head = make('tr', columns.map(text => make('th', text)))
  return [make('thead', head), make('tbody', rows.map(row => make('tr', row.map(labelled))))]
}

const wideTable = found => make('div', make('table', table(found)), 'wide')

/** Makes `shown` equal to `wanted`, and touches only what differs. So a selected text stays selected. */
function update(shown, wanted) {
  if (shown.isEqualNode(wanted)) return
  const [before, after] = [[...shown.childNodes], [...wanted.childNodes]]
  const isAlike = after.length && before.length === after.length && shown.cloneNode().isEqualNode(wanted.cloneNode())
  if (isAlike) after.forEach((child, i) => update(before[i], child))
  else shown.replaceWith(wanted)
}

/** Shows `children` in the element `id`. */
function show(id, children) {
  const wanted = at(id).cloneNode(false)
  wanted.append(...children.filter(Boolean))
  update(at(id), wanted)
}

/** Returns the answer of the dashboard. Throws an error whose message says why there is none, and
 * whose cause has the words of the database, if any. */
async function ask(path, parameters = {}) {
  const url = `${path}?${new URLSearchParams(parameters)}`
  const answer = await fetch(url, {signal: AbortSignal.timeout(ANSWER_MS_MAX)}).catch(error => {
    throw new Error(NO_ANSWER[error.name] || error.message)
  })
  const found = await answer.json().catch(() => ({error: `the dashboard answered with status ${answer.status}`}))
  if (answer.status === 503) throw new Error(UNREADABLE, {cause: found.error})
  if (found.error) throw new Error(found.error)
  return found
}

// ---- the state

/** Shows the headline. A screen reader reads it again only if more than its numbers has changed. */
function showHeadline(text, tone) {
  const [summary, words] = [at('summary'), said => said.replace(/\d+/g, '')]
  summary.className = tone
  document.title = `${TAB_STATES[tone]} · nsync${last ? ` at ${last.state.status.instance}` : ''}`
  if (summary.textContent === text) return
  summary.ariaLive = words(summary.textContent) === words(text) ? 'off' : 'polite'
  summary.textContent = text
}

function problem({title, code, findings, advice, commands}) {
  return make('article', [
    make('h3', [title, ' ', make('small', code, 'unknown')]),
    make('ul', findings.map(text => make('li', text))),
    advice && make('p', advice),
    ...commands.map(command => make('p', make('code', command))),
  ])
}

function showProblems(sections) {
  show('problems', sections.map(({heading, tone, causes}) => make('section', [make('h2', heading), ...causes.map(problem)], tone)))
}

/** Makes the bar of one home. Its parts are as wide as their shares of the datasets. */
function copyBar({name, parts, total}) {
  const shown = parts.filter(one => one.datasets)
  const bar = make('div', shown.map(({kind, label, datasets, amount}) => {
    const part = make('span', make('b', `${datasets}`), kind)
    part.style.flexGrow = datasets
    part.title = `${label}: ${amount}`
    return part
  }), 'bar')
  bar.role = 'img'
  bar.ariaLabel = shown.map(one => `${one.label}: ${one.amount}`).join('; ')
  return make('li', [make('span', name, 'home'), bar, make('span', total, 'total')])
}

function showCopies({sums, bars, is_old, notes}) {
  const sum = ({kind, label, datasets, size}) => make('li', [
    make('span', [make('i', [], kind), label], 'label'), ' ',
    make('strong', `${datasets}`), ' ',
    make('span', datasets === 1 ? 'dataset' : 'datasets'),
    ...datasets && !['empty', 'open'].includes(kind) ? [', ', make('span', size, 'size')] : [],
  ], datasets ? '' : 'zero')
  show('copies', [
    bars.length ? make('figure', [
      make('ul', sums.map(sum), 'sums'),
      make('ul', bars.map(copyBar), 'bars'),
      make('figcaption', ['The bars count the datasets of each home. A copy is an organisation with all files. ', make('code', 'nsync copies'), ' lists them.']),
    ], is_old ? 'last' : '') : make('p', 'none are counted yet'),
    ...notes.map(text => make('p', text, 'waits')),
  ])
}

const datasetPages = [{}]  // the parameters of each page up to the one that is shown
let datasets = null  // that page

async function readDatasets() {
  const page = datasetPages.at(-1)
  const found = await ask('dids', page)
  if (page !== datasetPages.at(-1)) return
  datasets = found
  showDatasets()
}

function showDatasets() {
  const isFirst = datasetPages.length === 1
  show('datasets', [
    datasets.rows.length ? wideTable(ifCurrent(datasets)) : make('p', 'none are shared yet'),
    (datasets.next || !isFirst) && make('p', [button('Previous', 'previous', isFirst), button('Next', 'next', !datasets.next)]),
  ])
}

// ---- the age of the values

let last = null  // the last state that was read, with the time of its request and of its answer
let failure = null  // why the request after it has failed

/** Returns why the values are old; null if they are current. */
function whyOld() {
  if (failure || !last) return failure
  const waitedMs = Date.now() - last.answeredMs
  return waitedMs > Math.max(OLD_MS, REST_TIMES * (last.answeredMs - last.askedMs)) ? new Error(NO_ANSWER.TimeoutError) : null
}

/** Returns a table. If its values are old, no cell says that something is well. */
function ifCurrent({columns, rows}) {
  const saysWell = value => Array.isArray(value) && ['good', 'unknown'].includes(value[1])
  return {columns, rows: whyOld() ? rows.map(row => row.map(value => saysWell(value) ? NOT_KNOWN : value)) : rows}
}

/** Shows the headline, and below it how old the values are. */
function showAge(old) {
  if (old) showHeadline(old.message, 'bad')
  else showHeadline(last.state.headline, last.state.tone)
  const ago = (seconds = 0) => `${span(seconds + Math.floor((Date.now() - last.askedMs) / 1000))} ago`
  const reports = () => last.state.reports.map(([who, seconds]) => ` · ${who} reported ${ago(seconds)}`).join('')
  show('age', [
    last && old && make('strong', `The values below are old. They were read at ${clockTime(last.askedMs)}, ${ago()}.`),
    last && !old && `read ${ago()}${reports()}`,
    old?.cause && ` Details: ${old.cause}`,
  ])
}

function showState() {
  const old = whyOld()
  if (old || last) showAge(old)
  at('state').className = old ? 'old' : ''
  if (!last) return
  const {state} = last
  at('name').textContent = `nsync at ${state.status.instance}`
  for (const id of ['instances', 'homes', 'peers']) show(id, table(ifCurrent(state[id])))
  // Old problems may still exist. But nobody knows whether the old notes are still all that there is.
  showProblems(state.sections.filter(({tone}) => !old || tone !== 'unknown'))
  showCopies(state.copies)
  if (datasets) showDatasets()
  if (old && (view.did || view.part)) showFound(view.did || view.part, [make('p', old.message)])
}

async function refresh() {
  const askedMs = Date.now()
  try {
    const state = await ask('state')
    last = {state, askedMs, answeredMs: Date.now()}
    failure = null
    showState()
    await readDatasets()
  } catch (error) {
    failure = error
    showState()
  }
  setTimeout(refresh, PAUSE_MS)
}

/** Returns the pause after a request that may take long. */
const restMs = beganMs => Math.max(PAUSE_MS, REST_TIMES * (performance.now() - beganMs))

async function refreshHoldings() {
  const beganMs = performance.now()
  const hint = (text, command, rest) => make('p', [text, make('code', command), rest], 'hint')
  try {
    const {holders, mirrors} = await ask('holdings')
    show('holders', holders.rows.length
      ? [wideTable(holders), hint('As last counted. Each organisation verifies its own bytes with ', 'nsync verify', '.')]
      : [make('p', 'nobody is known to hold any')])
    show('mirrors', mirrors.rows.length
      ? [wideTable(mirrors), hint('', 'nsync mirror list', ' says what each is for, and what holds it up.')]
      : [hint('There are none. ', 'nsync mirror add', ' keeps a copy of the data of others.')])
  } catch (error) {
    show('holders', [make('p', `not known: ${error.message}`, 'waits')])
    show('mirrors', [make('p', 'not known', 'waits')])
  }
  setTimeout(refreshHoldings, restMs(beganMs))
}

// ---- the search, and one DID. The address says what is shown: #part=TEXT or #did=SCOPE:NAME.

let view = {}

function showFound(title, children) {
  show('found', [make('header', [make('h2', title), link('Close', {})]), ...children])
  at('found').hidden = false
}

function showHits(mine) {
  const rows = hitsOf(mine)
  showFound(['DIDs with ', make('q', mine.part)], [
    rows.length && wideTable({columns: mine.pages[0].columns, rows}),
    mine.isSearching ? make('p', 'searching …') : mine.next && make('p', button('More', 'more')),
    !mine.next && !rows.length && make('p', 'No shared DID here has this in its name.'),
    !rows.length && mine.part.includes(':') && make('p', link('Open the DID with exactly this name', {did: mine.part})),
  ])
}

const hitsOf = mine => mine.pages.flatMap(page => page.rows)

/** Reads further results until there are enough. Each answer covers a limited number of names. */
async function search(mine) {
  const wanted = hitsOf(mine).length + RESULTS_MIN
  do {
    mine.isSearching = true
    const parameters = {...mine.next, part: mine.part}
    const found = await ask('dids', parameters).finally(() => mine.isSearching = false)
    if (mine !== view) return
    if (found.rows.length) mine.pages.push({...found, parameters})
    mine.next = found.next
    mine.isSearching = mine.next && hitsOf(mine).length < wanted
    showHits(mine)
  } while (mine.isSearching)
  mine.isFound = true
}

/** Renews the states of the hits. A search may read all names, so only the pages with hits are read again. */
async function renewHits(mine) {
  for (const page of mine.pages) page.rows = (await ask('dids', page.parameters)).rows
  if (mine === view) showHits(mine)
}

async function showDid(mine) {
  const found = await ask('did', {name: mine.did})
  if (mine !== view) return
  const statements = make('details', [make('summary', 'Changes'), make('ul', found.statements.map(text => make('li', text)))])
  statements.open = at('found').querySelector('details')?.open ?? false
  showFound([mine.did, ' ', make('span', ...found.opendata)], [
    make('p', found.here), make('h3', found.title), wideTable(found.instances), statements,
  ])
}

/** Shows a view, and keeps it up to date. */
async function load(mine) {
  const beganMs = performance.now()
  try {
    await (mine.did ? showDid(mine) : mine.isFound ? renewHits(mine) : search(mine))
  } catch (error) {
    if (mine === view) showFound(mine.did || mine.part, [make('p', error.message)])
  }
  setTimeout(() => mine === view && load(mine), Math.min(restMs(beganMs), ANSWER_MS_MAX))
}

async function openView() {
  const {did, part} = Object.fromEntries(new URLSearchParams(location.hash.slice(1)))
  view = {did, part, pages: []}
  if (!did && !part) return at('found').hidden = true
  await load(view)
  scrollTo(0, 0)
  if (did) at('found').focus({preventScroll: true})
}

at('search').addEventListener('submit', event => {
  event.preventDefault()
  const before = location.hash
  location.hash = new URLSearchParams({part: at('part').value.trim()})
  if (location.hash === before) openView()
})

document.addEventListener('click', ({target}) => {
  const {action} = target.dataset
  if (action === 'more' && !view.isSearching) search(view).catch(error => failure = error)
  if (action === 'previous' && datasetPages.length > 1) datasetPages.pop()
  if (action === 'next' && datasets.next) datasetPages.push(datasets.next)
  if (action === 'previous' || action === 'next') {
    datasets.next = null
    readDatasets().catch(error => failure = error)
  }
})

addEventListener('hashchange', openView)
openView()
refresh()
refreshHoldings()
setInterval(showState, 1000)
