openapi: 3.0.3
info:
  title: nsync in Rucio's REST server
  version: 0.1.0
  description: |
    The paths are relative to the address of a Rucio server that has nsync. Send a token in the header
    `X-Rucio-Auth-Token`. Errors look like Rucio's own: they have the headers `ExceptionClass` and
    `ExceptionMessage`, and the same keys in a JSON body. An invalid parameter gets 400.
    A client that exceeds its rate limit gets 429,
    and a request that finds no free thread gets 503. Both responses have `Retry-After`.

    The paths below `/nsync/public` need no login, but answer 403 unless the operator has turned them
    on. They show only PUBLIC data, with the scope names that all members share. Private, SUSPENDED and
    absent DIDs get the same 404. A retracted record with a tombstone gets 410, with `tombstone` in the
    body. Data that are outdated at this member get 503.
    After a 503, ask another member: every member accepts the `next` cursor of any other. A search
    with `text` or `filters` that takes too long gets 408. Responses have an `ETag`, and may be cached
    for 60 seconds. Web pages may not be stored.
security:
  - token: []
paths:
  /nsync/dids:
    get:
      operationId: find_dids
      summary: Finds DIDs in the shared namespace, ordered by scope and name.
      parameters:
        - {$ref: '#/components/parameters/instance'}
        - {$ref: '#/components/parameters/common_names'}
        - {name: scope, in: query, schema: {type: string}, description: 'Without it, all scopes are searched.'}
        - {name: name, in: query, schema: {type: string, default: '*'}, description: '`*` stands for any text.'}
        - {name: type, in: query, schema: {type: string, enum: [all, collection, container, dataset, file], default: all}}
        - name: filters
          in: query
          schema: {type: string, maxLength: 4000}
          description: 'As for `rucio did list --filter`, also on JSON metadata and keys of the open-data document: `energy=8TeV,run_number>=3000`. `,` means and, `;` means or.'
        - {name: doi, in: query, schema: {type: string}, description: Finds only the open data with this DOI. It can have `doi:` or be a link.}
        - {name: after, in: query, schema: {type: string}, description: 'The DIDs that follow this one, as SCOPE:NAME.'}
        - {name: limit, in: query, schema: {type: integer, minimum: 1, maximum: 1000, default: 1000}}
      responses:
        '200':
          description: |
            One DID on each line. A record also has `state`, `title`, `home`, `doi` and `record_id`, and a DID in
            SUSPENDED records has `state`. A row of withdrawn data that has stayed in this Rucio has the state SUSPENDED and `withdrawn: true`.
            A draft that the user may review has `is_draft: true`, `title`, `doi`, `record_id`, and the state DRAFT.
          headers:
            Nsync-Instances: {$ref: '#/components/headers/instances'}
            Link: {schema: {type: string}, description: 'The next page, with `rel="next"`. Without it, this is the last one.'}
          content: {application/x-json-stream: {schema: {type: string}}}
        '408': {$ref: '#/components/responses/error'}
        default: {$ref: '#/components/responses/error'}
  /nsync/did:
    get:
      operationId: show_did
      summary: Shows a DID or a part of it, like the paths below. Prefer it, because web servers can alter a name that is part of a path.
      parameters:
        - {name: scope, in: query, required: true, schema: {type: string, minLength: 1}}
        - {name: name, in: query, required: true, schema: {type: string, minLength: 1}}
        - {name: part, in: query, schema: {type: string, enum: ['', dids, files, meta, replicas]}}
        - {$ref: '#/components/parameters/instance'}
        - {$ref: '#/components/parameters/common_names'}
      responses: &lines
        '200':
          description: |
            What Rucio's path of the same name answers, one object on each line, with the keys of open data as in
            `/nsync/dids`. Among them, `meta` also has the objects `json_metadata` and `document`.
          headers:
            Nsync-Instances: {$ref: '#/components/headers/instances'}
            Nsync-Whole: {schema: {type: string}, description: 'Is `true` if `/nsync/did` lists content, files or replicas, and this instance knows the DID as complete, current and without parts. Otherwise ask `/nsync/record`.'}
          content: {application/x-json-stream: {schema: {type: string}}}
        default: {$ref: '#/components/responses/error'}
  /nsync/dids/{scope}/{name}:
    parameters: &did
      - {$ref: '#/components/parameters/scope'}
      - {$ref: '#/components/parameters/name'}
      - {$ref: '#/components/parameters/instance'}
      - {$ref: '#/components/parameters/common_names'}
    get:
      operationId: get_did
      summary: Shows the type and size of a DID.
      responses: *lines
  /nsync/dids/{scope}/{name}/dids:
    parameters: *did
    get: {operationId: list_content, summary: Lists what is directly in a collection., responses: *lines}
  /nsync/dids/{scope}/{name}/files:
    parameters: *did
    get: {operationId: list_files, summary: Lists all files in a collection., responses: *lines}
  /nsync/dids/{scope}/{name}/meta:
    parameters: *did
    get: {operationId: get_metadata, summary: Shows the metadata of a DID., responses: *lines}
  /nsync/replicas/{scope}/{name}:
    parameters: *did
    get: {operationId: list_replicas, summary: 'Lists the replicas of a file, or of all files in a collection.', responses: *lines}
  /nsync/records:
    get:
      operationId: find_records
      summary: Searches open data as `/nsync/public/records` does. It includes SUSPENDED records, and uses this Rucio's scope names.
      parameters: &search
        - name: text
          in: query
          schema: {type: string, maxLength: 4000}
          description: Words that a record must all have, with the same operators as `nsync query --text`. A DOI counts as `doi`.
        - &facet_experiment {name: facet.experiment, in: query, schema: {type: string}, description: 'A value that a record must have. Letter case and spaces are ignored, in all facets. Repeat a parameter to accept up to 50 values.'}
        - &facet_type {name: facet.type, in: query, schema: {type: string}}
        - &facet_year {name: facet.year, in: query, schema: {type: string}}
        - &facet_energy {name: facet.energy, in: query, schema: {type: string}}
        - &facet_format {name: facet.format, in: query, schema: {type: string}}
        - &facet_collision {name: facet.collision, in: query, schema: {type: string}}
        - &facet_category {name: facet.category, in: query, schema: {type: string}}
        - {name: counts, in: query, schema: {type: string, enum: ['true', 'false'], default: 'false'}, description: Adds `counts` to the answer.}
        - {name: closest, in: query, schema: {type: string, enum: ['true', 'false'], default: 'false'}, description: Adds up to ten close hits to a first page that is not full.}
        - {name: excerpts, in: query, schema: {type: string, enum: ['true', 'false'], default: 'false'}, description: Adds `excerpt` to each hit.}
        - {name: order, in: query, schema: {type: string, enum: ['', newest]}, description: Lists the newest records first. Not with words in `text`.}
        - {name: filters, in: query, schema: {type: string, maxLength: 4000}, description: 'On shared metadata, and on keys of the document.'}
        - {name: doi, in: query, schema: {type: string}, description: 'In any letter case, also as a link.'}
        - {name: record_id, in: query, schema: {type: string, pattern: '^[0-9]{0,19}$'}}
        - {name: scope, in: query, schema: {type: string}}
        - {name: name, in: query, schema: {type: string}, description: '`*` stands for any text.'}
        - {name: type, in: query, schema: {type: string, enum: [all, collection, container, dataset, file], default: all}}
        - {name: limit, in: query, schema: {type: integer, minimum: 1, maximum: 1000, default: 100}}
        - &after {name: after, in: query, schema: {type: string}, description: The cursor `next` from the previous page.}
      responses: &records
        '200':
          description: A page of records, the best first. Without `text`, they are ordered by scope and name.
          content:
            application/json:
              schema:
                type: object
                required: [records, next]
                properties:
                  records: {type: array, items: {$ref: '#/components/schemas/summary'}}
                  next: &next {type: string, nullable: true, description: Null on the last page.}
                  notes: {type: array, items: {type: string}, description: Notices about missing records and about words that were not searched for as typed. Show them to the user.}
                  changes_pending: {type: array, items: {type: string}, description: The homes of the records that are left out because they are outdated at this member. Absent if there are none.}
                  corrected: {type: object, additionalProperties: {type: string}, description: The word that close hits have in the place of each mistyped one.}
                  counts: {$ref: '#/components/schemas/counts'}
                  doi_exists: {type: boolean, description: 'True if a record has the DOI, but does not meet the other conditions. Otherwise absent.'}
                  tombstone: {$ref: '#/components/schemas/tombstone'}
        default: {$ref: '#/components/responses/error'}
  /nsync/record:
    get:
      operationId: show_record
      summary: Describes any DID of the shared namespace as `/nsync/public/record` does.
      parameters: &named
        - &scope {name: scope, in: query, required: true, schema: {type: string, minLength: 1}}
        - &name {name: name, in: query, required: true, schema: {type: string, minLength: 1}}
      responses: &record
        '200': {description: The record., content: {application/json: {schema: {$ref: '#/components/schemas/record'}}}}
        default: {$ref: '#/components/responses/error'}
  /nsync/lookup:
    get:
      operationId: look_up
      summary: Describes a record or a private file together with its files, as this account may read them.
      parameters: &lookup
        - {name: scope, in: query, schema: {type: string}}
        - {name: name, in: query, schema: {type: string}}
        - {name: doi, in: query, description: In place of scope and name., schema: {type: string}}
        - {name: record_id, in: query, description: In place of scope and name., schema: {type: integer, minimum: 0}}
        - {name: limit, in: query, description: A record with more files comes without them., schema: {type: integer, minimum: 1, maximum: 1000, default: 1000}}
        - {name: site, in: query, description: "The user's site, for addresses in its LAN.", schema: {type: string}}
      responses: &looked_up
        '200':
          description: If `record` or its `files` are absent, ask the other paths; the data may still exist.
          content:
            application/json:
              schema:
                type: object
                properties:
                  record:
                    allOf:
                      - {$ref: '#/components/schemas/record'}
                      - {properties: {files: {type: array, items: {$ref: '#/components/schemas/file'}}}}
        default: {$ref: '#/components/responses/error'}
  /nsync/public/records:
    get:
      operationId: find_public_records
      summary: Searches the PUBLIC open data of all members.
      security: []
      parameters: *search
      responses: *records
  /nsync/public/record:
    get:
      operationId: show_public_record
      summary: Describes a PUBLIC record, or a collection or file in one.
      security: []
      parameters: *named
      responses: *record
  /nsync/public/lookup:
    get:
      operationId: look_up_public
      summary: Describes a PUBLIC record together with its files. `site` has no effect here.
      security: []
      parameters: *lookup
      responses: *looked_up
  /nsync/public/files:
    get:
      operationId: list_public_files
      summary: Lists each file in a collection once, in the byte order of scope and name. A file lists itself.
      security: []
      parameters: &paged
        - *scope
        - *name
        - *after
        - {name: limit, in: query, schema: {type: integer, minimum: 1, maximum: 1000, default: 1000}}
      responses:
        '200':
          description: A page of files.
          content:
            application/json:
              schema:
                type: object
                required: [files, next]
                properties: {files: {type: array, items: {$ref: '#/components/schemas/file'}}, next: *next}
        default: {$ref: '#/components/responses/error'}
  /nsync/public/content:
    get:
      operationId: list_public_content
      summary: Lists what is directly in a collection.
      security: []
      parameters: *paged
      responses:
        '200':
          description: A page of DIDs, each with `did_type` and `bytes`.
          content:
            application/json:
              schema:
                type: object
                required: [content, next]
                properties: {content: {type: array, items: {$ref: '#/components/schemas/did'}}, next: *next}
        default: {$ref: '#/components/responses/error'}
  /nsync/public/sums:
    get:
      operationId: sum_up_public_records
      summary: Gives the numbers of files and bytes in records, so that a client can count each file once.
      security: []
      parameters: &several
        - *scope
        - {name: name, in: query, required: true, schema: {type: array, minItems: 1, items: {type: string, minLength: 1}}, description: It may be repeated.}
      responses:
        '200':
          description: The sums of as many records as took about a second.
          content:
            application/json:
              schema:
                type: object
                required: [read, parts, inner_scopes]
                properties:
                  read: &read {type: integer, description: 'How many of the names were read, from the first on. Ask for the others again.'}
                  inner_scopes: {type: array, items: {type: string}, description: The other scopes of the collections in these records.}
                  parts:
                    type: array
                    description: The datasets in these records, and the records that are files.
                    items:
                      type: object
                      required: [scope, name, sums]
                      properties:
                        scope: {type: string}
                        name: {type: string}
                        sums:
                          type: array
                          items:
                            type: object
                            required: [files, bytes, instead]
                            properties:
                              files: {type: integer}
                              bytes: {type: integer}
                              instead:
                                type: array
                                description: Leave this sum out of a total that has one of these datasets.
                                items: {type: object, required: [scope, name], properties: {scope: {type: string}, name: {type: string}}}
        default: {$ref: '#/components/responses/error'}
  /nsync/public/small_records:
    get:
      operationId: list_small_public_records
      summary: Gives many records with their files. It leaves out all but complete PUBLIC datasets of up to 100 files.
      security: []
      parameters: *several
      responses:
        '200':
          description: The records of up to 100 names, with up to 1000 files in all.
          content:
            application/json:
              schema:
                type: object
                required: [read, records]
                properties:
                  read: *read
                  records:
                    type: array
                    description: Each has the keys of a record, but neither `copies` nor `holders`.
                    items:
                      allOf:
                        - {$ref: '#/components/schemas/summary'}
                        - {type: object, required: [files], properties: {files: {type: array, items: {$ref: '#/components/schemas/file'}}}}
        default: {$ref: '#/components/responses/error'}
  /nsync/public/instances:
    get:
      operationId: list_public_instances
      summary: Lists the members, whose servers a reader can ask when this one is down.
      security: []
      parameters:
        - {name: scope, in: query, schema: {type: string}, description: 'Limits `changes_pending` and `cut_off` to the home of this scope, if it has one.'}
      responses:
        '200':
          description: The instances.
          content:
            application/json:
              schema:
                type: object
                required: [instances]
                properties:
                  instances:
                    type: array
                    items:
                      type: object
                      required: [name, rucio, me]
                      properties:
                        name: {type: string}
                        rucio: {type: string, nullable: true}
                        me: {type: boolean}
                        changes_pending:
                          type: boolean
                          description: >
                            The answering member may lack changes of this instance: its node has not applied
                            all known changes, or is not running.
                        cut_off:
                          type: boolean
                          description: >
                            The last exchange of the answering member with this instance has failed, so there
                            may be changes of which it has not heard.
        default: {$ref: '#/components/responses/error'}
  /nsync/public/:
    get:
      operationId: show_search_page
      summary: Shows the HTML search page. Errors are HTML too.
      security: []
      parameters:
        - {name: text, in: query, schema: {type: string}, description: 'Words, a DOI, a record id or a DID.'}
        - *facet_experiment
        - *facet_type
        - *facet_year
        - *facet_energy
        - *facet_format
        - *facet_collision
        - *facet_category
        - {name: filters, in: query, schema: {type: string}}
        - *after
      responses:
        '200': &page {description: A page., content: {text/html: {schema: {type: string}}}}
        default: *page
  /nsync/public/page:
    get:
      operationId: show_record_page
      summary: Shows the page of a record, named by scope and name, or by its DOI.
      security: []
      parameters:
        - {name: scope, in: query, schema: {type: string}}
        - {name: name, in: query, schema: {type: string}}
        - {name: doi, in: query, schema: {type: string}}
        - {name: cite, in: query, schema: {type: string, enum: [bibtex, datacite]}, description: Gives only the citation.}
        - {name: list, in: query, schema: {type: string, enum: [curl, wget, xrdcp, windows]}, description: 'Gives only the list of the files, with the addresses for this program.'}
        - {name: after_dataset, in: query, schema: {type: string}, description: The cursor for the next page of a container's datasets.}
        - {name: file, in: query, schema: {type: string}, description: Shows only the files whose true names contain this text.}
        - {name: before, in: query, schema: {type: string}, description: 'In place of `after`, the DID before which the files end.'}
        - {name: at, in: query, schema: {type: string}, description: 'The position of the DID in `after` or `before`, from which the files are numbered.'}
        - *after
      responses:
        '200':
          description: The page, the citation, or the list.
          content: {text/html: {schema: {type: string}}, text/plain: {schema: {type: string}}, application/json: {schema: {type: object}}}
        default: *page
  /nsync/public/sitemap.xml:
    get:
      operationId: show_sitemap
      summary: Lists the pages of all PUBLIC records for search engines.
      security: []
      parameters:
        - {name: part, in: query, schema: {type: string, pattern: '^[0-9]{1,9}$'}, description: 'Without it, the answer is the index of the parts.'}
      responses:
        '200': {description: A sitemap or its index., content: {application/xml: {}}}
        default: {$ref: '#/components/responses/error'}
  /nsync/uploads/check:
    post:
      operationId: check_files
      summary: Validates the names and sizes of files before an upload, and changes nothing.
      description: The files have no checksums here.
      requestBody: &upload
        required: true
        content: {application/json: {schema: {$ref: '#/components/schemas/upload'}}}
      responses:
        '200':
          description: >-
            `bytes` says how much the RSE would get. `doubts` has the `kind`, `subject` and `cause` of each reason for
            which the next requests would refuse to share the files. Without `bytes_before` and `record`, also whether
            the dataset `is_shared`, and the DIDs, sizes and checksums of its present or former files that were
            `withdrawn` by name. If it says `asks_sizes`, a request with `sizes` in the place of `files` returns as
            `withdrawn` all files of these sizes that were withdrawn by name, or have left with a collection (`within`).
          content: {application/json: {schema: {type: object}}}
        default: {$ref: '#/components/responses/error'}
  /nsync/uploads:
    post:
      operationId: reserve_files
      summary: Reserves the names of files for a day, before they are uploaded.
      description: Refuses all that the PUT would refuse. The files need both checksums.
      requestBody: *upload
      responses:
        '200': {description: All files are registered already., content: {application/json: {schema: {type: object}}}}
        '201': {description: The names are reserved., content: {application/json: {schema: {type: object}}}}
        default: {$ref: '#/components/responses/error'}
    put:
      operationId: register_files
      summary: Registers files that are stored now, all of them or none.
      requestBody: *upload
      responses:
        '200':
          description: >-
            With `files`, all are registered. With `parts`, a line `{"files": N}` follows each part, and the last
            line is `{"done": true}`, or an error, after which nothing is registered.
          content: {application/json: {schema: {type: object}}, application/x-json-stream: {}}
        default: {$ref: '#/components/responses/error'}
  /nsync/uploads/record:
    post:
      operationId: try_record
      summary: Validates a record before its files are uploaded, and changes nothing.
      description: Refuses all that the PUT would refuse, except for a wrong number of files.
      requestBody: &record_upload
        required: true
        content: {application/json: {schema: {$ref: '#/components/schemas/record_upload'}}}
      responses:
        '200':
          description: >-
            The `document` and `doi` that the record would have, the DIDs that are in the dataset now (`content`),
            whether anything `changes`, and `warnings` about what readers would miss. Also the true name, size and
            checksums of these DIDs (`files`), those from an older version (`shared`),
            the detached ones (`former`), the sizes and checksums of `withdrawn`
            files, why none can leave (`why_fixed`), whether a draft `is_shared`, whether the record `is_published`
            and `is_suspended`, the `metadata` that its citation would take, and the `doubts`. With the `length`
            100000 and neither `keeps_files` nor `bytes`, also the `digests` of the stored `document`, `DOI`, `metadata` and `content`.
          content: {application/json: {schema: {type: object}}}
        default: {$ref: '#/components/responses/error'}
    put:
      operationId: write_record
      summary: Gives a dataset its document and DOI, and can close and publish it, in one transaction.
      requestBody: *record_upload
      responses:
        '200': {description: The record is written., content: {application/json: {schema: {type: object}}}}
        default: {$ref: '#/components/responses/error'}
  /nsync/uploads/version:
    post:
      operationId: try_version
      summary: Validates a record that has a `predecessor` or a `folder`, and changes nothing.
      description: The same as `/nsync/uploads/record`.
      requestBody: *record_upload
      responses:
        '200':
          description: >-
            The same as for a record. With the `length` 100000, also the base `folder` of the true names, and the
            `predecessor` with the `withdrawn` content and its `files`. Each of these has `why_not`, which is null if it can be shared.
            `stores_shared` says that these must be at the RSE too.
          content: {application/json: {schema: {type: object}}}
        default: {$ref: '#/components/responses/error'}
    put:
      operationId: write_version
      summary: Writes such a record. If it becomes PUBLIC, its predecessor leads on to it.
      requestBody: *record_upload
      responses:
        '200': {description: The record is written., content: {application/json: {schema: {type: object}}}}
        default: {$ref: '#/components/responses/error'}
  /nsync/release:
    post:
      operationId: review_release
      summary: Checks drafts that are to be published together, and changes nothing. It is not for guests.
      requestBody:
        required: true
        content:
          application/json:
            schema:
              type: object
              required: [names]
              properties:
                names: {type: array, minItems: 1, maxItems: 100000, items: {type: string}, description: 'Each is SCOPE:NAME. A name with `*` matches drafts and PUBLIC records. At most 1000 may be drafts.'}
      responses:
        '200':
          description: >-
            Lines of progress, then `{"records": [...]}`, and last `{"done": true}` or an error. Each record has its
            `did` and its `refusals`. Without any, it has a `digest` and `is_published`, and a draft also has the
            `files`, `shared`, `document`, `doi`, `metadata`, `warnings` and `doubts` of `POST /nsync/uploads/record`.
            A draft container adds the drafts in it to the records. It names its `collections`, and its `files` are
            those of the collections without a state. A draft's `withdrawn` are the withdrawn files whose bytes it has.
            The PUBLIC records that only a pattern matches are not in `records`, but in `already_public` beside it.
          content: {application/x-json-stream: {}}
        default: {$ref: '#/components/responses/error'}
    put:
      operationId: publish_release
      summary: Makes the reviewed drafts PUBLIC in one transaction, unless one of them has changed or is refused.
      requestBody:
        required: true
        content:
          application/json:
            schema:
              type: object
              required: [digests]
              properties:
                digests: {type: object, minProperties: 1, maxProperties: 1000, additionalProperties: {type: string}, description: The digest of each reviewed DID.}
      responses:
        '200':
          description: 'Lines of progress, and last `{"done": true}`, or an error. After that nothing is published, unless it says that the result is unknown.'
          content: {application/x-json-stream: {}}
        default: {$ref: '#/components/responses/error'}
  /nsync/instances:
    get:
      operationId: list_instances
      summary: Lists the instances of the federation.
      security: []
      parameters:
        - {name: scope, in: query, schema: {type: string}, description: 'Asks for `changes_pending` and `cut_off` of the home of this scope, or with `*` of all instances. It needs a token.'}
      responses:
        '200':
          description: The instances.
          headers:
            Nsync-Guests:
              schema: {type: string}
              description: Whether this server admits guests, `true` or `false`.
            Nsync-Token-Forms:
              schema: {type: string}
              description: The forms of guests' tokens that this server reads, `jwt, opaque`.
          content:
            application/json:
              schema:
                type: array
                items:
                  type: object
                  required: [name, rucio, me, account]
                  properties:
                    name: {type: string}
                    rucio: {type: string, nullable: true, description: The address of its Rucio server.}
                    me: {type: boolean, description: Whether it is this instance.}
                    account: {type: string, description: The account that users of this instance have at others.}
                    changes_pending: {type: boolean, description: 'As in `/nsync/public/instances`. It comes only with `scope`.'}
                    cut_off: {type: boolean, description: 'As in `/nsync/public/instances`. It comes only with `scope`.'}
                    common_scope: {type: string, description: 'The name that `scope` has in the federation.'}
        default: {$ref: '#/components/responses/error'}
  /nsync/at/{instance}/{account}/token:
    parameters: &login
      - {name: instance, in: path, required: true, schema: {type: string}, description: Where the token is valid.}
      - {name: account, in: path, required: true, schema: {type: string}, description: The user's account here.}
    get:
      operationId: get_token
      summary: Gives a user of this instance a token for another one.
      responses: &token
        '200':
          description: The token is in the headers, as after Rucio's own login.
          headers:
            X-Rucio-Auth-Token:
              schema: {type: string}
              description: Opaque, so that Rucio's clients hand it to no storage.
            X-Rucio-Auth-Token-Expires: {schema: {type: string}}
            X-Rucio-Auth-Account: {schema: {type: string}}
        default: {$ref: '#/components/responses/error'}
  /nsync/at/{instance}/{account}/auth/{method}:
    parameters: *login
    get:
      operationId: log_in
      summary: Logs a user in as Rucio's `/auth/METHOD` does, and returns a token for another instance.
      security: []
      parameters:
        - name: method
          in: path
          required: true
          schema: {type: string, enum: [userpass, gss, x509, x509_proxy, ssh, ssh_challenge_token, oidc, oidc_redirect]}
      responses: *token
components:
  securitySchemes:
    token: {type: apiKey, in: header, name: X-Rucio-Auth-Token}
  parameters:
    scope: {name: scope, in: path, required: true, schema: {type: string, minLength: 1}}
    name: {name: name, in: path, required: true, schema: {type: string, minLength: 1}, description: 'Percent-encoded once, slashes too.'}
    instance:
      name: instance
      in: query
      schema: {type: string}
      description: |
        Queries these instances now: names with commas between them, or `all`. Each line then has
        `instances`, the names of the instances that returned it. Without it, this instance answers from what it has.
    common_names:
      name: common_names
      in: query
      schema: {type: string, enum: ['true', 'false']}
      description: Whether scopes have the names that instances use among themselves. By default, they have the names of this Rucio.
  schemas:
    did:
      type: object
      required: [scope, name]
      properties: {scope: {type: string}, name: {type: string}}
    summary:
      type: object
      required: [scope, name, did_type, state, home, title, doi, record_id, length, bytes]
      properties:
        scope: {type: string}
        name: {type: string}
        did_type: {type: string, enum: [CONTAINER, DATASET, FILE]}
        state: {type: string, nullable: true, enum: [PUBLIC, SUSPENDED, null], description: 'Its own, or that of the records which hold it.'}
        home: {type: string, nullable: true, description: The organisation that owns the scope.}
        title: {type: string, nullable: true}
        doi: {type: string, nullable: true}
        record_id: {type: integer, nullable: true}
        length: {type: integer, nullable: true, description: The number of files. A search usually has Rucio's figure; a record counts those that are listed.}
        bytes: {type: integer, nullable: true}
        facets: {type: object, additionalProperties: {type: array, items: {type: string}}, description: The values of each facet. Only a search has them.}
        lacks: {type: array, items: {type: string}, description: 'Only for a hit that is not exact. The words that it lacks, or none if it spells them differently.'}
        is_incomplete: {type: boolean, nullable: true, description: 'Only for a hit. Whether its record is incomplete, or lacks one of its parts; null if that is not known yet.'}
        has_parts: {type: boolean, nullable: true, description: 'Only for a hit. Whether some of its data lie in other records; null if that is not known yet. Unless it is false, `length` and `bytes` are null.'}
        superseded_by:
          type: object
          description: The newest PUBLIC version; only for a record that has one.
          properties: {scope: {type: string}, name: {type: string}, doi: {type: string, nullable: true}}
        excerpt: {type: string, description: 'The start of the description, as plain text.'}
    counts:
      type: object
      required: [hits, capped, facets]
      properties:
        hits: {type: integer, description: 'How many records match, on all pages.'}
        capped: {type: boolean, description: 'If true, only a sample of `hits` records was counted, and all numbers are lower bounds.'}
        facets:
          type: array
          items:
            type: object
            required: [name, values, more_values]
            properties:
              name: {type: string}
              values:
                type: array
                description: The 50 commonest values.
                items: {type: object, required: [value, hits], properties: {value: {type: string}, hits: {type: integer}}}
              more_values: {type: integer, description: How many rarer values are not listed.}
    tombstone:
      type: object
      description: All that is public of a retracted record. A search has it only for its `doi` or `record_id`.
      required: [scope, name, doi, reason, citation, datacite]
      properties:
        scope: {type: string}
        name: {type: string}
        doi: {type: string, nullable: true}
        reason: {type: string, description: Plain text.}
        newer:
          type: array
          description: The newer versions that its document names. Only one that is public here has a scope and a name.
          items:
            type: object
            required: [scope, name, doi]
            properties:
              scope: {type: string, nullable: true}
              name: {type: string, nullable: true}
              doi: {type: string, nullable: true}
        citation: {type: string}
        datacite: {type: object, description: The same citation in DataCite's JSON.}
    record:
      allOf:
        - {$ref: '#/components/schemas/summary'}
        - type: object
          required: [document, metadata, copies, holders, incomplete, within, suspended]
          properties:
            is_draft: {type: boolean, description: 'Only for a user who may review this draft. `/did` with `part=meta` has its document.'}
            document: {type: object, description: The open-data document.}
            metadata: {type: object, description: The shared columns and JSON keys.}
            copies:
              type: array
              description: The available files at each shared RSE, without those that were found bad.
              items:
                type: object
                required: [rse, instance, files, tape]
                properties: {rse: {type: string}, instance: {type: string}, files: {type: integer}, tape: {type: boolean}}
            holders:
              type: array
              description: What each organisation has, as in `nsync copies`. Empty for SUSPENDED data.
              items:
                type: object
                required: [organisation, whole, datasets, files, medium, checked, bad_files]
                properties:
                  organisation: {type: string}
                  whole: {type: boolean, description: It has all listed files at RSEs that can be read.}
                  datasets: {type: integer, description: The number of datasets that it holds completely.}
                  files: {type: integer, description: A file counts once for each dataset that it is in.}
                  medium: {type: string, nullable: true, enum: [disk, tape, mixed, null]}
                  checked: {type: string, nullable: true, format: date-time, description: Every file has been checked by some method since this time.}
                  verified: {type: string, nullable: true, format: date-time, description: All bytes of every file have been read and found intact since this time.}
                  bad_files: {type: integer, description: 'Replicas that were found bad, and are not replaced yet.'}
                  method: {type: string, nullable: true, enum: [read, opened, listed, null], description: The weakest method that was used to check a file.}
                  not_counted: {type: string, nullable: true, description: Why its replicas do not count as a copy.}
                  assumed: {type: boolean, description: The organisation has not reported whether it protects its replicas from deletion.}
            incomplete: {type: string, nullable: true, description: A message if the record has files that this member cannot list.}
            related:
              type: array
              description: The records that its document names, and its other versions. `scope`, `name` and `url` are null unless one is public here.
              items: &related
                type: object
                properties:
                  relation: {type: string, enum: [HasPart, IsPartOf, IsPreviousVersionOf, IsNewVersionOf, IsDerivedFrom, References]}
                  scope: {type: string, nullable: true}
                  name: {type: string, nullable: true}
                  url: {type: string, nullable: true}
                  title: {type: string, nullable: true}
                  description: {type: string, nullable: true}
                  recid: {type: string, nullable: true}
                  doi: {type: string, nullable: true}
                  did: {type: string, nullable: true, description: 'SCOPE:NAME, if the document states it.'}
                  is_derived: {type: boolean, description: Only for a version that the document does not name.}
                  retracted: {type: object, description: Only if the record has a tombstone here; its `scope` and `name`.}
            inner_parts:
              type: array
              description: The parts of the public records in a container that are not in it, in the form of `related`. Only for a container.
              items: *related
            inner_scopes: {type: array, items: {type: string}, description: 'The other scopes of the collections in a container. Its list also depends on changes in these.'}
            file: {allOf: [{$ref: '#/components/schemas/file'}], description: Only for a file without a login; it saves the request for its listing.}
            within: {type: array, items: {$ref: '#/components/schemas/did'}, description: 'The nearest records that hold it, if it is not a record itself.'}
            suspended: {type: array, items: {$ref: '#/components/schemas/did'}, description: What is SUSPENDED in it; empty without a login.}
    file:
      type: object
      required: [scope, name, bytes, adler32, md5, replicas, problem]
      properties:
        scope: {type: string}
        name: {type: string}
        path: {type: string, description: 'Its true name: the path below the base folder of its record, or else its name.'}
        other_paths: {type: array, items: {type: string}, description: Only if several records of a container have it.}
        bytes: {type: integer}
        adler32: {type: string, nullable: true}
        md5: {type: string, nullable: true}
        replicas:
          type: array
          description: Those at shared RSEs that can be read now; this member's own first, and those with `not_counted` last. A replica is listed once for each scheme of its RSE, so count distinct pairs of `instance` and `rse`. A `pfn` is not percent-encoded.
          items:
            type: object
            required: [rse, instance, pfn]
            properties: {rse: {type: string}, instance: {type: string}, pfn: {type: string}, not_counted: {type: string}}
        problem:
          type: string
          nullable: true
          enum: [storage-down, tape, damaged, archive, no-replica, null]
          description: Why it has no replicas.
    record_upload:
      type: object
      required: [rse, dataset, length]
      properties:
        rse: {type: string}
        dataset: {type: object, required: [scope, name], properties: {scope: {type: string}, name: {type: string}}}
        create: {type: boolean, description: Makes the dataset if it is missing.}
        length: {type: integer, minimum: 0, maximum: 100000, description: How many files the dataset must have at the PUT. Only one that keeps its files may have none.}
        document: {type: string, nullable: true, description: 'The open-data document, as a text with JSON. Without it, the stored one stays.'}
        doi: {type: string, nullable: true, description: 'Without it, the stored one stays.'}
        paths: {type: object, additionalProperties: {type: string}, description: 'The true names that do not follow from the names of their DIDs, by these names.'}
        digest: {type: string, description: 'The first 16 digits of the SHA-256 of the DIDs that the dataset must have at the PUT, sorted and joined by spaces.'}
        detach: {type: array, items: {type: string}, description: The DIDs that leave a draft.}
        keeps_files: {type: boolean, description: 'Keeps the stored true names, and ignores `paths`.'}
        predecessor: {type: string, description: 'The older version, as SCOPE:NAME, or `none` to remove the link. Without it, a draft that gets its files has none, and any other record keeps its own.'}
        folder: {type: string, description: 'The base folder of the true names, if it is not the name of the dataset.'}
        reviewed: {type: object, additionalProperties: {type: string}, description: 'Some or all of the `digests` of the first POST. If the stored record has others, the request is refused, except for a PUT that would change nothing.'}
        reviewed_files: {type: array, items: {type: string}, description: 'The DIDs that the digest of the `content` covers, if the upload has added files since.'}
        take_doi: {type: boolean, description: Takes the DOI from a withdrawn record.}
        publish: {type: boolean, description: Closes the dataset and makes it PUBLIC.}
        bytes: {type: integer, minimum: 0, description: The size of all files that the dataset will have.}
        lists_doubts: {type: boolean, description: 'For the POST; it then returns the `doubts` of the checks before publishing, and does not refuse for them.'}
        draft_doubts: {type: array, items: {type: string, enum: [link, exclude]}, description: 'What the client has found doubtful in the folder of a draft. The draft is then not published with `keeps_files`.'}
    upload:
      type: object
      required: [rse, dataset]
      properties:
        create: {type: boolean, description: Makes the dataset if it is missing.}
        sizes: {type: array, maxItems: 10000, items: {type: integer, minimum: 0}, description: For `/nsync/uploads/check`; the sizes of the files to upload.}
        bytes_before: {type: integer, minimum: 0, description: For `/nsync/uploads/check`; the sum of `bytes` of the earlier parts.}
        record: {type: string, enum: [draft, public], description: What the dataset becomes if the files are those of a record.}
        stores_shared: {type: boolean, description: 'The client sends shared files that are `missing`. Without it, these are refused.'}
        is_part: {type: boolean, description: For the POST; its answer then has the id `part`.}
        parts: {type: array, minItems: 1, maxItems: 100, items: {type: string}, description: For the PUT; in place of `files`.}
        rse: {type: string}
        dataset: {type: object, required: [scope, name], properties: {scope: {type: string}, name: {type: string}}}
        files:
          type: array
          minItems: 1
          maxItems: 1000
          items:
            type: object
            required: [scope, name, bytes]
            additionalProperties: false
            properties:
              scope: {type: string}
              name: {type: string}
              bytes: {type: integer, minimum: 0}
              adler32: {type: string, pattern: '^[0-9a-f]{8}$'}
              md5: {type: string, pattern: '^[0-9a-f]{32}$'}
              predecessor: {type: string, description: 'The record, as SCOPE:NAME, with which the file is shared.'}
  headers:
    instances:
      schema: {type: string}
      description: |
        A JSON object with an object for each instance: `age_s` says how many seconds old its data
        are, and `problem` why it has not answered. With a problem, `timed_out` says whether it was
        too slow for this query.
  responses:
    error:
      description: An error of Rucio.
      headers:
        ExceptionClass: {schema: {type: string}}
        ExceptionMessage: {schema: {type: string}}
        Retry-After: {schema: {type: integer}, description: After how many seconds a busy server can be queried again.}
      content:
        application/octet-stream: {schema: {type: string}}
        application/json:  # 410 for a retracted record on the public paths; 404 if User-Agent begins with nsync/
          schema: {type: object, required: [tombstone], properties: {tombstone: {$ref: '#/components/schemas/tombstone'}}}
        text/html: {schema: {type: string}}  # there is no such path
